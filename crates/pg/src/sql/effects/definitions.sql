-- The definitions from which SynapseDB derives the effects of statements. Each row has a kind, a name and code:
--   table, unlogged, sequence         a relation; the code of a sequence is its OID
--   short sequence                    a sequence has fewer than 2^24 values, and does not cycle
--   node specific                     a view, policy or SQL body (code "call") reads a system column, a system catalog
--                                     or function, or a sequence
--   foreign                           a table is stored on another server
--   stable, volatile                  a function; the code is its schema
--   routine                           the source of a routine; other languages appear as an unknown command
--   call, view, read, write, insert   that use of the object also uses the object in the code
--   setting                           a routine has a SET clause for the parameter in the code
--   ambiguous                         several schemas have a type or a relation of this name
-- Agents exchange these rows. Stored expressions are described by their dependencies, as printing them takes locks.
with internal as (
    select array_agg(oid) as schemas from pg_namespace
    where nspname in ('pg_catalog', 'information_schema', 'synapsedb', 'pg_synapsedb')
), relation as not materialized (
    select oid, relname, relkind, relpersistence from pg_class
    where oid >= 16384 and relkind in ('r', 'p', 'f', 'v', 'm', 'S')
        and (relpersistence <> 't' or relhastriggers or relhasrules)
        and (relkind = 'v' or relnamespace <> all ((table internal)::oid[]))
), routine as (
    -- Compiled functions that are not volatile have no effects.
    -- The arguments of set_config matter, so its callers are printed.
    select p.*, lanname, strpos(prosqlbody::text, ':funcid 2078 ') > 0 as is_printed
    from pg_proc p join pg_language l on l.oid = prolang
    where p.oid >= 16384 and pronamespace <> all ((table internal)::oid[])
        and (lanname not in ('c', 'internal') or provolatile = 'v' or prokind = 'a')
), expression (kind, name, owner, class, object, tree) as (
    select kind, relname, owner, class, object, tree
    from (
        select case ev_type when '1' then 'view' else 'write' end, ev_class, tableoid, oid, concat(ev_action, ev_qual)
        from pg_rewrite where oid >= 16384
        union all select case when polcmd in ('a', 'd') then 'write' else 'read' end, polrelid, tableoid, oid,
            concat(polqual, polwithcheck) from pg_policy
        union all select 'insert', adrelid, tableoid, oid, adbin::text from pg_attrdef
        union all select 'write', conrelid, tableoid, oid, conbin::text from pg_constraint where contype = 'c'
        union all select 'write', tgrelid, tableoid, oid, tgqual::text from pg_trigger
            where tgfoid in (select oid from routine) or tgqual is not null
        union all select 'write', oid, tableoid, oid, null from pg_class where relkind in ('r', 'p', 'f')
    ) e (use, owner, class, object, tree)
    join relation r on r.oid = owner, lateral (select case relkind when 'm' then 'write' else use end) k (kind)
    union all select 'call', proname, 0, 'pg_proc'::regclass, oid,
        concat(proargdefaults, case when not is_printed then prosqlbody end) from routine
    union all select 'read', typname, 0, tableoid, oid, typdefaultbin::text
        from pg_type where oid >= 16384 and typtype = 'd'
    union all select 'read', typname, 0, c.tableoid, c.oid, conbin::text
        from pg_constraint c join pg_type t on t.oid = contypid where contypid >= 16384
), local_setting (pattern) as (
    -- Matches set_config(constant, value, true), unless the constant starts with "syn", as the commit scope does.
    select concat(':funcid 2078 (?=[^{]*[{]CONST [^[}]*[[](?: -?[0-9]+){4} (?!(?:115|83) (?:121|89) (?:110|78) )',
        '[^}]*[}] ', repeat('[{](?:[^{}]|', 8), ' ', repeat(')*[}]', 8), ' [{]CONST :consttype 16 [^}]*[[] 1 )')
), dependency as (
    select kind, name, owner, refclassid, refobjid, writes, locks
    from (select *, tree ~ ':commandType [2-5]' as writes, strpos(tree, ':hasForUpdate true') > 0 as locks
        from expression offset 0) e,
        lateral (select distinct refclassid, refobjid from pg_depend
            where (classid, objid) = (class, object) and deptype = 'n') d
    where class <> 'pg_class'::regclass or refclassid = 'pg_type'::regclass
    -- Built-in functions have no entries in pg_depend. A local setting is merely volatile, like random() (1598).
    union select kind, name, owner, 'pg_proc'::regclass, substring(left(part, 10) from '^[0-9]+')::oid, false, false
    from expression, unnest((string_to_array(case when strpos(tree, ':funcid 2078 ') = 0 then tree
        else regexp_replace(tree, (table local_setting), ':funcid 1598 ', 'g') end, ':funcid '))[2:]) part
)
select case when relkind = 'S' then 'sequence' when relkind = 'v' then 'view' when relpersistence = 'u' then 'unlogged'
        else 'table' end as kind,
    relname::text as name, case relkind when 'S' then oid::text else '' end collate "C" as code
from relation
union all select 'short sequence', relname, '' from relation join pg_sequence on seqrelid = relation.oid
    where relpersistence = 'p' and not seqcycle
        and (case when seqincrement > 0 then seqmax else seqmin end - seqstart::numeric) / seqincrement + 1 < 16777216
union all select distinct 'node specific', name, kind
    from (
        -- The relations of initdb have OIDs below 16000.
        select kind, name, owner from expression where tree ~ ':varattno -|:relid ([1-9][0-9]{0,3}|1[0-5][0-9]{3}) '
        union all select kind, name, owner from dependency
        where case refclassid when 'pg_class'::regclass then refobjid in (select seqrelid from pg_sequence)
            when 'pg_proc'::regclass then (select proname ~ '^(pg|txid)_' from pg_proc where oid = refobjid) end
    ) e
    left join pg_class c on c.oid = owner
    where kind = 'call' or kind in ('view', 'read') and relnamespace <> all ((table internal)::oid[])
union all select 'foreign', relname, '' from relation where relkind = 'f'
-- nextval() with a computed name is described as the use of a sequence that does not exist.
union all select kind, name, 'insert only "computed sequence"' from expression where tree ~ ':funcid 1574 [^{]*[{](?!CONST)'
union all select distinct case provolatile when 'v' then 'volatile' else 'stable' end, proname, nspname::text
    from pg_proc join pg_namespace n on n.oid = pronamespace
union all select 'routine', proname, case
        when is_printed then coalesce(pg_get_function_sqlbody(oid), '')
        when lanname in ('sql', 'plpgsql') then prosrc
        else concat('execute unknown(''', replace(prosrc, '''', ''''''), ''')') end
    from routine
    where lanname not in ('c', 'internal') or provolatile = 'v' and coalesce(probin, '') !~ concat(
        '(^|/)(uuid-ossp|pgcrypto|citext|hstore|ltree|moddatetime|insert_username|lo|tcn|pg_uuidv7|vector',
        '|pg_stat_statements|pg_buffercache|pg_prewarm|pg_visibility|pg_freespacemap|pg_walinspect|pgstattuple',
        '|postgis-[0-9.]+|pgrowlocks|pageinspect|amcheck|sslinfo|tsm_system_rows|tsm_system_time)$')
-- The procedures of the internal schemas are not analyzed, and may end transactions.
union all select distinct 'routine', proname, 'commit' from pg_proc
    where prokind = 'p' and pronamespace = any ((table internal)::oid[])
union all select 'setting', proname, split_part(clause, '=', 1) from routine, unnest(proconfig) clause
union all select 'ambiguous', typname, '' from pg_type join pg_namespace n on n.oid = typnamespace
    where typelem = 0 and nspname !~ '^pg_' and typnamespace <> all ((table internal)::oid[])
    group by typname having count(*) > 1
-- The notation row.function.
union all select 'read', '.' || proname, format('%I()', proname) from routine
    where prokind = 'f' and pronargs - pronargdefaults <= 1
        and (select typtype from pg_type where oid = proargtypes[0]) in ('c', 'p')
union all select 'write', 'event triggers', format('%I()', proname)
    from pg_event_trigger join routine p on p.oid = evtfoid where evtenabled <> 'D'
union all select 'write', 'truncate triggers', format('%I()', proname)
    from pg_trigger join routine p on p.oid = tgfoid where tgtype & 32 <> 0
union all select 'write', 'deferred triggers', format('%I()', proname)
    from pg_trigger join routine p on p.oid = tgfoid where tgdeferrable
-- Casts, and the operators behind IN, LIKE and similar syntax, can run in any statement.
union all select 'read', '', format('%I()', proname) from pg_cast join routine p on p.oid = castfunc
union all select 'read', case when oprname ~ '^([<>]?=|<>?|>|!?~~?[*]?)$' then '' else oprname end,
        format('%I()', proname)
    from pg_operator join routine p on p.oid = oprcode
union all select kind, name, format('%I()', proname)
    from dependency join pg_proc p on p.oid = case refclassid when 'pg_proc'::regclass then refobjid
        when 'pg_operator'::regclass then (select oprcode::oid from pg_operator where oid = refobjid) end
    where provolatile = 'v' or p.oid >= 16384 or proname = 'pg_backend_pid'
union all select kind, name, format('select from only %I', t.typname)
    from dependency join pg_type a on (a.tableoid, a.oid) = (refclassid, refobjid)
    join pg_type t on t.oid = case a.typelem when 0 then a.oid else a.typelem end where t.typtype = 'd'
union all select use, name, format('%s only %I%s', verb, relname, case when locks then ' for update' end)
    from dependency join relation r on ('pg_class'::regclass, r.oid) = (refclassid, refobjid), lateral (
        values (kind, case when writes or relkind = 'S' then 'insert' else 'select from' end),
            (case kind when 'view' then 'write' end, 'update'), (case kind when 'view' then 'insert' end, 'insert')
    ) u (use, verb)
    where use is not null and r.oid <> owner
union all select kind, prefix || a.relname, format('%s only %I', verb, b.relname)
    from (
        select 'write', inhparent, 'update', inhrelid from pg_inherits
        union all select 'read', inhparent, 'select from', inhrelid from pg_inherits join pg_class c on c.oid = inhrelid
            where c.relpersistence = 'u' or c.relhassubclass
        union all select 'write', confrelid,
                case when 'd' in (confdeltype, confupdtype) then 'insert' else 'update' end, conrelid
            from pg_constraint where contype = 'f' and (confdeltype not in ('a', 'r') or confupdtype not in ('a', 'r'))
        -- The sequences of identity and serial columns, which partitions share with their root.
        union all select 'insert', owner, 'insert', objid from pg_depend, lateral (
            with recursive tree (owner) as (
                select refobjid union select inhrelid from pg_inherits join tree on inhparent = owner)
            table tree) t
            where classid = 'pg_class'::regclass and refclassid = classid and refobjsubid > 0
                and objid in (select seqrelid from pg_sequence)
    ) e (kind, owner, verb, used)
    join relation a on a.oid = owner join relation b on b.oid = used
    -- The name with the prefix stands for the result of pg_get_serial_sequence.
    join (values (''), ('serial ')) p (prefix) on prefix = '' or kind = 'insert'
