-- The statements that give database $1 the settings and grants of this one. Its owner becomes a grantee. The elements of a list are
-- already quoted.
select concat(string_agg(statement || E';\n', '')) from pg_database d, lateral (
    select format('ALTER %s DATABASE %I SET %I = %s', 'ROLE ' || nullif(setrole, 0)::regrole || ' IN', $1::text, name,
        case when name ~ '^search_path$|_libraries$' and value ~ '^((\w+|("[^"]+")+)(, *|$))+$' then value
            when value = '""' then quote_literal('') else quote_literal(value) end)
    from pg_db_role_setting, unnest(setconfig) setting, split_part(setting, '=', 1) name, substr(setting, length(name) + 2) value
    where setdatabase = d.oid and name !~ 'tablespace' and (setrole <> 0 or name <> 'default_transaction_read_only')
    union all select format('GRANT %s ON DATABASE %I TO %s', privilege_type, $1, grantee::regrole)
    from aclexplode(coalesce(datacl, acldefault('d', datdba))) where grantee <> 0
    union all select format('GRANT ALL ON SCHEMA public TO %s', datdba::regrole) where to_regnamespace('public') is not null) s (statement)
where datname = current_database()
