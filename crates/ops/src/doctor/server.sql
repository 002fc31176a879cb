-- One row with the server's memory parameters, disabled safeguards, access rules, and the password of role $1.
select pg_catalog.pg_size_bytes(pg_catalog.current_setting('shared_buffers')),
       pg_catalog.pg_size_bytes(pg_catalog.current_setting('effective_cache_size')),
       pg_catalog.pg_size_bytes(pg_catalog.current_setting('work_mem')),
       pg_catalog.current_setting('max_connections')::bigint,
       array(select name from pg_catalog.pg_settings
             where name in ('fsync', 'full_page_writes', 'autovacuum') and setting = 'off'),
       exists (select from pg_catalog.pg_hba_file_rules
               where auth_method = 'trust' and address not in ('127.0.0.1', '::1', 'localhost', 'samehost')),
       (select rolpassword from pg_catalog.pg_authid where rolname = $1 and rolcanlogin)
