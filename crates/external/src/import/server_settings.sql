-- The server-wide settings that affect applications and are not at their defaults. Those of databases and roles are imported.
select format('%s = %L', name, reset_val) from pg_settings
where name ~* ('^(timezone|datestyle|intervalstyle|search_path|bytea_output|extra_float_digits|lc_(monetary|numeric|time)'
        '|default_(text_search_config|transaction_isolation)|standard_conforming_strings|transform_null_equals|array_nulls'
        '|xml.*|lo_compat_privileges|(statement|lock|transaction|idle.*_session)_timeout)$')
    and reset_val <> boot_val and reset_val !~* '^((etc/)?utc|c[.]utf-?8)$'
    and name not in (select split_part(unnest(setconfig), '=', 1) from pg_db_role_setting
        where setdatabase in (0, (select oid from pg_database where datname = current_database()))
            and setrole in (0, (select oid from pg_roles where rolname = session_user)) and (setdatabase, setrole) <> (0, 0))
order by name
