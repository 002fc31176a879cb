-- The definitions of users' objects, in a form that is identical on all nodes with the same schema and major version.
--
-- Omitted because they can differ legitimately: OIDs, the order of a table's columns, grantors, tablespaces, the replica
-- identity, the clustering index, sequence positions, subscriptions, and global objects (see globals.sql).

-- Every object that is compared individually. Columns, constraints, triggers, rules and policies are part of their table.
call synapsedb.ensure_view('synapsedb.schema_object', $query$
    select o.* from (
        select tableoid, oid, nspname, oid, nspowner, nspacl, 'n'::"char" from pg_namespace
        union all select tableoid, oid, relname, relnamespace, relowner, relacl,
            (case relkind when 'S' then 's' else 'r' end)::"char" from pg_class where relkind not in ('c', 't')
        union all select tableoid, oid, typname, typnamespace, typowner, typacl, 'T' from pg_type t
            -- Not array types, multirange types and the row types of tables.
            where not exists (select from pg_depend d where (d.classid, d.objid, d.deptype) = (t.tableoid, t.oid, 'i'))
        union all select tableoid, oid, proname, pronamespace, proowner, proacl, 'f' from pg_proc p
            where not exists (select from pg_depend d where (d.classid, d.objid, d.deptype) = (p.tableoid, p.oid, 'i'))
        union all select tableoid, oid, oprname, oprnamespace, oprowner, null, null from pg_operator
        union all select tableoid, oid, opcname, opcnamespace, opcowner, null, null from pg_opclass
        union all select tableoid, oid, opfname, opfnamespace, opfowner, null, null from pg_opfamily
        union all select tableoid, oid, collname, collnamespace, collowner, null, null from pg_collation
        union all select tableoid, oid, conname, connamespace, conowner, null, null from pg_conversion
        union all select tableoid, oid, stxname, stxnamespace, stxowner, null, null from pg_statistic_ext
        union all select tableoid, oid, cfgname, cfgnamespace, cfgowner, null, null from pg_ts_config
        union all select tableoid, oid, dictname, dictnamespace, dictowner, null, null from pg_ts_dict
        union all select tableoid, oid, prsname, prsnamespace, null, null, null from pg_ts_parser
        union all select tableoid, oid, tmplname, tmplnamespace, null, null, null from pg_ts_template
        union all select tableoid, oid, extname, null, null, null, null from pg_extension
        union all select tableoid, oid, lanname, null, lanowner, lanacl, 'l' from pg_language
        union all select tableoid, oid, amname, null, null, null, null from pg_am
        union all select tableoid, oid, fdwname, null, fdwowner, fdwacl, 'F' from pg_foreign_data_wrapper
        union all select tableoid, oid, srvname, null, srvowner, srvacl, 'S' from pg_foreign_server
        union all select tableoid, oid, pubname, null, pubowner, null, null from pg_publication where pubname <> 'synapsedb'
        union all select tableoid, oid, null, null, null, null, null from pg_user_mapping
        union all select tableoid, oid, null, null, null, null, null from pg_cast
        union all select tableoid, oid, null, null, null, null, null from pg_transform
        union all select tableoid, oid, null, nullif(defaclnamespace, 0), null, null, null from pg_default_acl
    ) o (class, object, name, namespace, owner, acl, acl_type)
    left join pg_namespace n on n.oid = o.namespace
    -- Lower OIDs come from initdb; 2200 is schema public.
    where (o.object >= 16384 or o.object = 2200 and o.namespace = 2200)
        and (n.oid is null or n.nspname !~ '^pg_' and n.nspname not in ('synapsedb', 'information_schema'))
        and not exists (select from pg_depend d where (d.classid, d.objid, d.deptype) = (o.class, o.object, 'e'))
$query$);

-- The superusers of initdb and of the agent can have different names on each node.
create or replace function synapsedb.role_label(role oid) returns text
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $label$
begin
    return case when role = 0 then 'PUBLIC'
        when role in (10, (select nspowner from pg_namespace where nspname = 'synapsedb')) then '(superuser of the node)'
        else quote_ident(pg_get_userbyid(role)) end;
end
$label$;

-- MAINTAIN is omitted: whether GRANT ALL included it depends on the version that a node had at that time.
create or replace function synapsedb.privilege_list(acl aclitem[]) returns text
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $list$
begin
    return coalesce((
        select string_agg(grantee || ': ' || privileges, '; ' order by grantee collate "C") from (
            select grantee, string_agg(privilege, ', ' order by privilege collate "C") as privileges from (
                select distinct synapsedb.role_label(grantee) as grantee,
                    privilege_type || case when is_grantable then ' WITH GRANT OPTION' else '' end as privilege
                from aclexplode(nullif(acl, '{}')) where privilege_type <> 'MAINTAIN') granted
            group by grantee) grantees), 'none');
end
$list$;

create or replace function synapsedb.sorted_list(items text[]) returns text
language plpgsql immutable strict set search_path = pg_catalog, pg_temp as $sorted$
begin
    return (select string_agg(item, ', ' order by item collate "C") from unnest(items) item);
end
$sorted$;

-- The properties of a relation's columns, except their comments. It is stable, so that it uses the snapshot of the calling query.
create or replace function synapsedb.column_properties(relation oid) returns table (property text, value text)
language plpgsql stable set search_path = pg_catalog, pg_temp as $columns$
begin
    return query select 'column ' || quote_ident(a.attname) || p.suffix, p.value
        from pg_attribute a join pg_type t on t.oid = a.atttypid
        left join pg_attrdef d on (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
        cross join lateral (values
            ('', concat_ws(' ', format_type(a.atttypid, a.atttypmod),
                'COLLATE ' || nullif(a.attcollation, t.typcollation)::regcollation,
                case a.attgenerated when 's' then 'GENERATED STORED' when 'v' then 'GENERATED VIRTUAL' end)),
            (' nullability', case when a.attnotnull then 'NOT NULL' end),
            (' default', case a.attidentity when 'a' then 'GENERATED ALWAYS AS IDENTITY'
                when 'd' then 'GENERATED BY DEFAULT AS IDENTITY' else pg_get_expr(d.adbin, d.adrelid, true) end),
            (' storage', nullif(a.attstorage, t.typstorage)::text),
            (' compression', nullif(a.attcompression::text, '')),
            (' statistics', nullif(a.attstattarget, -1)::text),
            -- The server stores internal options too, whose values differ between nodes.
            (' options', (select string_agg(option, ', ' order by option collate "C") from unnest(a.attoptions) option
                where starts_with(option, 'n_distinct'))),
            (' foreign options', synapsedb.sorted_list(a.attfdwoptions)),
            (' privileges', nullif(synapsedb.privilege_list(a.attacl), 'none'))) p (suffix, value)
        where a.attrelid = relation and a.attnum > 0 and not a.attisdropped;
end
$columns$;

-- The properties of a table, view, index or sequence. Null means that the property is absent.
create or replace function synapsedb.relation_properties(relation oid) returns table (property text, value text)
language plpgsql set search_path = pg_catalog, pg_temp as $relation$
declare
    c pg_class;
begin
    select * into c from pg_class where oid = relation;
    return query values
        ('persistence', case when c.relpersistence = 'u' then 'unlogged' end),
        ('options', synapsedb.sorted_list(c.reloptions)),
        ('parents', (select string_agg(inhparent::regclass::text, ', ' order by inhseqno) from pg_inherits where inhrelid = relation));
    if c.relkind in ('i', 'I') then
        return query select 'definition', pg_get_indexdef(relation, 0, true);
        return;
    elsif c.relkind = 'S' then
        return query select 'definition', format('AS %s START %s INCREMENT %s MINVALUE %s MAXVALUE %s CACHE %s %s', seqtypid::regtype,
                seqstart, seqincrement, seqmin, seqmax, seqcache, case when seqcycle then 'CYCLE' else 'NO CYCLE' end)
            from pg_sequence where seqrelid = relation
            union all
            select 'owned by', (pg_identify_object(refclassid, refobjid, refobjsubid)).identity from pg_depend
            where (classid, objid, refclassid) = (c.tableoid, relation, c.tableoid) and deptype in ('a', 'i');
        return;
    end if;
    return query select * from (values
        ('definition', case when c.relkind in ('v', 'm') then pg_get_viewdef(relation, true) end),
        ('access method', (select amname::text from pg_am where oid = c.relam and amname <> 'heap')),
        ('partition key', case when c.relkind = 'p' then pg_get_partkeydef(relation) end),
        ('partition bound', pg_get_expr(c.relpartbound, relation, true)),
        ('of type', nullif(c.reloftype, 0)::regtype::text),
        ('row security', case when c.relrowsecurity then 'enabled' end),
        ('row security for the owner', case when c.relforcerowsecurity then 'forced' end)) p
    union all
    select 'server', concat_ws(' OPTIONS ', quote_ident(s.srvname), synapsedb.sorted_list(f.ftoptions))
        from pg_foreign_table f join pg_foreign_server s on s.oid = f.ftserver where f.ftrelid = relation
    union all
    select * from synapsedb.column_properties(relation)
    union all
    select 'column ' || quote_ident(a.attname) || ' comment', d.description
        from pg_description d join pg_attribute a on (a.attrelid, a.attnum) = (d.objoid, d.objsubid)
        where (d.objoid, d.classoid) = (relation, c.tableoid) and d.objsubid > 0
    union all
    -- The names of NOT NULL constraints, and of those that a partition derives from its parent, are generated.
    select 'constraint ' || quote_ident(conname), pg_get_constraintdef(oid, true) from pg_constraint
        where conrelid = relation and contype not in ('n', 't') and conparentid = 0
    union all
    select 'trigger ' || quote_ident(tgname) || p.suffix, p.value from pg_trigger cross join lateral (values
            ('', pg_get_triggerdef(oid, true)),
            (' state', case tgenabled when 'D' then 'disabled' when 'R' then 'replica' when 'A' then 'always' end)) p (suffix, value)
        where tgrelid = relation and not tgisinternal
    union all
    select 'rule ' || quote_ident(rulename) || p.suffix, p.value from pg_rewrite cross join lateral (values
            ('', pg_get_ruledef(oid, true)),
            (' state', case ev_enabled when 'D' then 'disabled' when 'R' then 'replica' when 'A' then 'always' end)) p (suffix, value)
        where ev_class = relation and rulename <> '_RETURN'
    union all
    select 'policy ' || quote_ident(polname), concat_ws(' ', case when not polpermissive then 'AS RESTRICTIVE' end,
            'FOR ' || case polcmd when 'r' then 'SELECT' when 'a' then 'INSERT' when 'w' then 'UPDATE' when 'd' then 'DELETE' else 'ALL' end,
            'TO ' || synapsedb.sorted_list(array(select synapsedb.role_label(role) from unnest(polroles) role)),
            'USING (' || pg_get_expr(polqual, polrelid, true) || ')', 'WITH CHECK (' || pg_get_expr(polwithcheck, polrelid, true) || ')')
        from pg_policy where polrelid = relation;
end
$relation$;

-- The definition of a type, and the constraints of a domain.
create or replace function synapsedb.type_properties(object oid) returns table (property text, value text)
language plpgsql stable set search_path = pg_catalog, pg_temp as $type$
begin
    return query select 'definition', case t.typtype
            when 'e' then format('ENUM (%s)', (select string_agg(quote_literal(enumlabel), ', ' order by enumsortorder)
                from pg_enum where enumtypid = object))
            when 'c' then format('(%s)', (select string_agg(quote_ident(attname) || ' ' || format_type(atttypid, atttypmod), ', '
                order by attnum) from pg_attribute where attrelid = t.typrelid and not attisdropped))
            when 'd' then concat_ws(' ', 'DOMAIN', format_type(t.typbasetype, t.typtypmod),
                'COLLATE ' || nullif(t.typcollation, (select typcollation from pg_type where oid = t.typbasetype))::regcollation,
                'DEFAULT ' || pg_get_expr(t.typdefaultbin, 0, true), case when t.typnotnull then 'NOT NULL' end)
            when 'r' then (select format('RANGE (subtype = %s, subtype_diff = %s, canonical = %s)', rngsubtype::regtype,
                rngsubdiff, rngcanonical) from pg_range where rngtypid = object)
            else format('(input = %s, output = %s, internallength = %s)', t.typinput, t.typoutput, t.typlen) end
        from pg_type t where t.oid = object
        union all
        select 'constraint ' || quote_ident(conname), pg_get_constraintdef(oid, true) from pg_constraint
        where contypid = object and contype <> 'n';
end
$type$;

-- The options, tables and schemas of a publication.
create or replace function synapsedb.publication_properties(object oid) returns table (property text, value text)
language plpgsql stable set search_path = pg_catalog, pg_temp as $publication$
begin
    return query select 'definition', format('(all tables = %s, insert = %s, update = %s, delete = %s, truncate = %s, via root = %s)',
            puballtables, pubinsert, pubupdate, pubdelete, pubtruncate, pubviaroot) from pg_publication where oid = object
        union all
        select 'table ' || prrelid::regclass, concat_ws(' WHERE ', coalesce(synapsedb.sorted_list(array(select attname::text
            from pg_attribute where attrelid = prrelid and attnum = any (prattrs))), 'all columns'), pg_get_expr(prqual, prrelid, true))
        from pg_publication_rel where prpubid = object
        union all
        select 'schema ' || pnnspid::regnamespace, 'all tables' from pg_publication_namespace where pnpubid = object;
end
$publication$;

-- The properties of any object, except its owner, privileges and comment. An object of an unlisted class only exists or not.
create or replace function synapsedb.object_properties(class regclass, object oid) returns table (property text, value text)
language plpgsql set search_path = pg_catalog, pg_temp as $object$
begin
    case class::text
    when 'pg_class' then
        return query select * from synapsedb.relation_properties(object);
    when 'pg_type' then
        return query select * from synapsedb.type_properties(object);
    when 'pg_proc' then
        return query select 'definition', pg_get_functiondef(oid) from pg_proc where oid = object and prokind <> 'a'
            union all
            select 'definition', format('(sfunc = %s, stype = %s, finalfunc = %s, combinefunc = %s, msfunc = %s, minvfunc = %s, initcond = %L)',
                aggtransfn, aggtranstype::regtype, aggfinalfn, aggcombinefn, aggmtransfn, aggminvtransfn, agginitval)
            from pg_aggregate where aggfnoid = object;
    when 'pg_extension' then
        return query select p.* from pg_extension
            cross join lateral (values ('version', extversion), ('schema', extnamespace::regnamespace::text)) p where oid = object;
    when 'pg_statistic_ext' then
        return query select 'definition', pg_get_statisticsobjdef(object);
    when 'pg_operator' then
        return query select 'function', oprcode::regprocedure::text from pg_operator where oid = object;
    when 'pg_cast' then
        return query select 'definition', format('(function = %s, context = %s, method = %s)', castfunc::regprocedure, castcontext, castmethod)
            from pg_cast where oid = object;
    when 'pg_opfamily' then
        return query select format('operator %s %s', amopstrategy, amopopr::regoperator), amoppurpose::text
            from pg_amop where amopfamily = object
            union all
            select format('function %s (%s, %s)', amprocnum, amproclefttype::regtype, amprocrighttype::regtype), amproc::regprocedure::text
            from pg_amproc where amprocfamily = object;
    when 'pg_collation' then
        -- The columns depend on the major version.
        return query select p.key, p.value from pg_collation c cross join lateral jsonb_each_text(to_jsonb(c)) p
            where c.oid = object and p.key ~ '^coll(provider|isdeterministic|collate|ctype|(icu)?locale|icurules)$';
    when 'pg_ts_dict' then
        return query select 'options', dictinitoption from pg_ts_dict where oid = object;
    when 'pg_ts_config' then
        return query select 'mapping ' || maptokentype, string_agg(mapdict::regdictionary::text, ', ' order by mapseqno)
            from pg_ts_config_map where mapcfg = object group by maptokentype;
    when 'pg_foreign_data_wrapper' then
        return query select p.* from pg_foreign_data_wrapper cross join lateral (values
            ('handler', nullif(fdwhandler, 0)::regproc::text), ('options', synapsedb.sorted_list(fdwoptions))) p where oid = object;
    when 'pg_foreign_server' then
        return query select p.* from pg_foreign_server s join pg_foreign_data_wrapper w on w.oid = s.srvfdw cross join lateral (values
            ('wrapper', w.fdwname::text), ('options', synapsedb.sorted_list(s.srvoptions))) p where s.oid = object;
    when 'pg_user_mapping' then
        -- The values include passwords.
        return query select 'options', synapsedb.sorted_list(array(select option_name from pg_options_to_table(umoptions)))
            from pg_user_mapping where oid = object;
    when 'pg_default_acl' then
        return query select 'privileges', synapsedb.privilege_list(defaclacl) from pg_default_acl where oid = object;
    when 'pg_publication' then
        return query select * from synapsedb.publication_properties(object);
    else
        null;
    end case;
end
$object$;

-- The same as a JSON object of strings. Printing a query or an expression locks its tables, in some cases until the end of
-- the transaction, so the subtransaction is rolled back to release the locks. The plans must suit catalogs of any size.
create or replace function synapsedb.object_definition(class oid, object oid) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set plan_cache_mode = force_generic_plan
set jit = off as $definition$
declare
    definition jsonb;
begin
    begin
        -- pg_upgrade parses expressions again, which moves the cast of an array, as in varchar IN (...), to its elements.
        -- The constraint of a concurrent detach lacks the casts to text that the other nodes add when they parse it.
        select jsonb_object_agg(property, replace(
                regexp_replace(value, '(::character varying(?:[(][0-9]+[)])?)::text', E'\\1', 'g'), ']::text[]', ']'))
            into definition from synapsedb.object_properties(class, object) where value is not null;
        raise exception using errcode = 'SY002';
    exception when sqlstate 'SY002' then
        null;
    end;
    return coalesce(definition, '{}');
end
$definition$;

-- The same with the owner, the comment, and the privileges unless they are the default.
create or replace function synapsedb.full_definition(o synapsedb.schema_object) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $full$
begin
    return synapsedb.object_definition(o.class, o.object) || jsonb_strip_nulls(jsonb_build_object(
        'owner', synapsedb.role_label(o.owner),
        'privileges', case when o.acl is not null
            then nullif(synapsedb.privilege_list(o.acl), synapsedb.privilege_list(acldefault(o.acl_type, o.owner))) end,
        -- See hide.sql for the comments of extensions.
        'comment', (select description from pg_description
            where (objoid, classoid, objsubid) = (o.object, o.class, 0) and o.class <> 'pg_extension'::regclass)));
end
$full$;

-- The definitions of the objects with this name in all schemas, by type and qualified name.
create or replace function synapsedb.definitions_named(wanted name) returns jsonb
language sql set search_path = pg_catalog, pg_temp as $named$
    select jsonb_object_agg(i.type || ' ' || i.identity, synapsedb.object_definition(o.class, o.object))
    from synapsedb.schema_object o cross join lateral pg_identify_object(o.class, o.object, 0) i where o.name = wanted
$named$;

revoke all on function synapsedb.role_label(oid), synapsedb.privilege_list(aclitem[]), synapsedb.sorted_list(text[]),
    synapsedb.column_properties(oid), synapsedb.type_properties(oid), synapsedb.publication_properties(oid),
    synapsedb.relation_properties(oid), synapsedb.object_properties(regclass, oid), synapsedb.object_definition(oid, oid),
    synapsedb.full_definition(synapsedb.schema_object), synapsedb.definitions_named(name) from public;
