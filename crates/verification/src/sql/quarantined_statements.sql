-- The quarantined DDL, with origin and LSN, and whether all of its effects are visible in a comparison of the schemas. DROP,
-- RENAME and USING also affect rows, and the other keywords set properties that are not compared.
select id, origin, commit_lsn::text, coalesce(message is not null and (
    statement ~* '^\s*(create|comment|grant|revoke)\M'
    or statement ~* '^\s*alter\M'
        and statement !~* '\m(drop|rename|using\M(?!\s+(index|btree|gist)\M)|restart|schema|tablespace|replica|cluster)\M'), false),
    incarnation
from synapsedb.quarantine where kind = 'ddl'
