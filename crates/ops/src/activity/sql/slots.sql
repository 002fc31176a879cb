-- The slots of the backends that may be waiting for a response. It works before the internal schema is installed.
select pg_catalog.split_part(file, '_', 3)
from pg_catalog.pg_ls_dir('pg_stat_tmp') file, pg_catalog.pg_stat_file('pg_stat_tmp/' || file, true)
where file like 'synapsedb\_request\_%' and size > 0 and modification > pg_catalog.now() - interval '15 s'
