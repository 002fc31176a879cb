-- What waits in the quarantine, by cause, with an example: names, numbers and what a row holds are left out of the cause.
select count(*) || ' times ' || kind || ': ' || cause || ', such as ' || min(example)
from (select kind, regexp_replace(split_part(reason, E'\n', 1), '"[^"]*"|\d+', '…', 'g') as cause,
        left(regexp_replace(coalesce(schema_name || '.' || table_name, statement), '\s+', ' ', 'g'), 100) as example
    from synapsedb.quarantine
    union all
    select 'change', 'discarded as obsolete', left(regexp_replace(detail, '\s+', ' ', 'g'), 200)
    from synapsedb.conflict where type = 'obsolete') causes
group by kind, cause
order by count(*) desc, cause
