-- Other nodes evaluate row-level security policies in a session of their agent, where they must have the same result.

-- The names of the settings that the policies of these tables read. Fails if they depend on anything else in the session.
create or replace function synapsedb.policy_settings(tables regclass[]) returns text[] language plpgsql stable
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on set jit = off as $settings$
declare
    setting constant text := '\mcurrent_setting\s*\(\s*''([\w.$]+)''(?:::text)?\s*[,)]';
    code text;
    rest text;
    obstacle text;
begin
    with recursive reached (source) as (
        select pg_get_expr(polqual, polrelid) from pg_policy where polrelid = any (tables)
        union select next from reached, synapsedb.words_of(source) word, lateral (
            select concat_ws(' ', synapsedb.routine_source(oid, prosrc), pg_get_expr(proargdefaults, 0)) collate "default"
                from pg_proc where proname = word and oid >= 16384
            union all select coalesce(pg_get_viewdef(c.oid), pg_get_expr(polqual, polrelid))
                from pg_class c left join pg_policy on polrelid = c.oid where relname = word) n (next)
    )
    select string_agg(source, ' ') into code from reached;
    rest := lower(regexp_replace(code, setting, '', 'gi'));
    obstacle := coalesce(
        case when current_setting('synapsedb.ddl_epoch', true) not in ('', 'none') then 'definitions that this transaction may have changed' end,
        substring(rest from '\m(current_(?:date|time\w*)\M|localtime\w*|(?:session|system)_user\M|age(?=\s*\()|(?<='')(?:now|today)(?=''))'),
        (select proname || '()' from regexp_matches(rest, '(\w+)"?\s*\(', 'g') m join pg_proc on proname = m[1]::name and oid < 16384
            where proname !~ '^(concat|format$|to_(char|date|json|number)|json|array_to_|row_to_|pg_has_role|current_database)'
            group by proname having bool_and(provolatile <> 'i') limit 1),
        (select format('table %s, which this transaction has changed', c.oid::regclass)
            from pg_lock_status() l join pg_class c on c.oid = l.relation or c.oid in (select pg_partition_ancestors(l.relation))
            where pg_current_xact_id_if_assigned() is not null and l.pid = pg_backend_pid() and c.oid <> all (tables)
                and l.mode in ('RowExclusiveLock', 'AccessExclusiveLock') and c.relnamespace <> 'synapsedb'::regnamespace
                and relname in (select synapsedb.words_of(code)) limit 1),
        (select format('table %s, which is not replicated', oid::regclass) from synapsedb.words_of(code) word
            join pg_class on relname = word where relpersistence <> 'p' and relnamespace <> 'synapsedb'::regnamespace limit 1));
    if obstacle is not null then
        raise exception 'other nodes cannot evaluate the policies of table %: they use %', tables[1], obstacle
            using errcode = 'feature_not_supported',
            hint = 'Use one shard key per transaction, or pass the value to the policy as current_setting(''constant.name'').';
    end if;
    return array(select distinct m[1] from regexp_matches(code, setting, 'gi') m);
end
$settings$;

-- Called by routers of release 0.3.0 for a table whose policies may read a partially stored table.
create or replace function synapsedb.require_no_policy(target regclass) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $require$
begin
    if row_security_active(target) then
        raise exception 'a policy of table % may use a partially stored table, and would see only some of its rows', target
            using errcode = 'feature_not_supported', hint = 'Use a role that bypasses row-level security.';
    end if;
end
$require$;
