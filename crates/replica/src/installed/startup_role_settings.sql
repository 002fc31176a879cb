-- A role of the same name would find this schema first: by default, "$user" stands before public in search_path.
do $path$
begin
    if exists (select from pg_catalog.pg_roles where rolname = 'synapsedb') and not exists (
        select from pg_catalog.pg_db_role_setting s join pg_catalog.pg_roles r on r.oid = s.setrole
        where r.rolname = 'synapsedb' and pg_catalog.array_to_string(s.setconfig, ',') like '%search_path=%'
            and (s.setdatabase = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database())
                or s.setdatabase = 0 and 'search_path=public' <> all (s.setconfig))) then
        execute pg_catalog.format('alter role synapsedb in database %I set search_path = public',
            pg_catalog.current_database());
    end if;
end
$path$;

-- The agent's other settings are in the startup packet, where older servers would reject this one.
do $timeout$
begin
    if pg_catalog.current_setting('server_version_num')::integer >= 170000 and not exists (
        select from pg_catalog.pg_db_role_setting s join pg_catalog.pg_database d on d.oid = s.setdatabase
        where d.datname = pg_catalog.current_database() and pg_catalog.pg_get_userbyid(s.setrole) = session_user
            and 'transaction_timeout=0' = any (s.setconfig)) then
        execute pg_catalog.format('alter role session_user in database %I set transaction_timeout = 0',
            pg_catalog.current_database());
    end if;
end
$timeout$;
