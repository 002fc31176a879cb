-- The entries of the server's configuration files, and whether ALTER SYSTEM wrote them. Reading the view also updates
-- pg_settings.pending_restart in this session, so that the flag does not depend on the timing of a reload.
select lower(name), setting, sourcefile like '%/postgresql.auto.conf'
from pg_catalog.pg_file_settings
where name is not null and setting is not null
order by seqno
