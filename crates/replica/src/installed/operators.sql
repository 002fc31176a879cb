-- The operators with which an index compares its keys. The agent's search_path contains only pg_catalog, where an unqualified
-- operator does not exist (ltree) or has another meaning and cannot use the index (citext).

-- The operator of a key column, counted from 1, as in "operator(public.=)". The comparison is one of <, <=, =, >= and >. Null
-- if the operator class has no such operator; only B-tree indexes define an order. For the period of a WITHOUT OVERLAPS key,
-- the result is the equality that identifies a row, not the overlap that the constraint excludes.
create or replace function synapsedb.index_operator(index oid, place integer, comparison text default '=') returns text
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $operator$
begin
    return (
        select format('operator(%s.%s)', o.oprnamespace::regnamespace, o.oprname)
        from pg_index i join pg_opclass c on c.oid = i.indclass[place - 1]
        join pg_am m on m.oid = c.opcmethod
        join pg_amop a on (a.amopfamily, a.amoplefttype, a.amoprighttype) = (c.opcfamily, c.opcintype, c.opcintype)
        join pg_operator o on o.oid = a.amopopr
        where i.indexrelid = index and case m.amname
            when 'btree' then a.amopstrategy = array_position(array['<', '<=', '=', '>=', '>'], comparison)
            when 'hash' then comparison = '='
            -- The other methods have no fixed strategy numbers.
            else comparison = '=' and o.oprname = '=' end
        order by o.oid limit 1);
end
$operator$;

-- The cast that makes a value of type `actual` an exact match for an operand of type `declared`, as in "::text", or an empty
-- string. Without it, a domain over an enum has no operator, and an operator that another role has created in the same schema
-- can be a better match.
create or replace function synapsedb.operand_cast(actual oid, declared oid) returns text
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $cast$
declare
    wanted oid := declared;
begin
    if wanted <> actual and (select typtype = 'p' from pg_type where oid = declared) then
        wanted := actual;
        while (select typtype = 'd' from pg_type where oid = wanted) loop
            wanted := (select typbasetype from pg_type where oid = wanted);
        end loop;
    end if;
    return case when wanted = actual then '' else '::' || format_type(wanted, -1) end;
end
$cast$;

-- Like format_type(), for a cast that must read a text with the type's input function. A user's cast from text can compute
-- something else, so the result then leads through another string type, as in "pg_catalog.varchar::mood".
create or replace function synapsedb.input_type(type oid, modifier integer) returns text
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $input$
declare
    base oid := type;
    detour text;
begin
    if exists (select from pg_cast where castsource = 'text'::regtype and castmethod = 'f' and oid >= 16384) then
        while (select typtype = 'd' from pg_type where oid = base) loop
            base := (select typbasetype from pg_type where oid = base);
        end loop;
        select 'pg_catalog.' || nullif(source, 'text') || '::' into detour
        from unnest('{text, varchar, bpchar}'::text[]) with ordinality s (source, place)
        where not exists (select from pg_cast
            where (castsource, casttarget) = (source::regtype, base) and castmethod = 'f' and oid >= 16384)
        order by place limit 1;
    end if;
    return concat(detour, format_type(type, modifier));
end
$input$;

-- The base type, if it is a string type that can have a length limit; otherwise null. An explicit cast to a type or a domain with a
-- limit truncates a string that is too long, whereas an assignment raises an error.
create or replace function synapsedb.string_base_type(type oid) returns oid
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $base$
begin
    while (select typtype = 'd' from pg_type where oid = type) loop
        type := (select typbasetype from pg_type where oid = type);
    end loop;
    return case when type = any ('{varchar, bpchar, bit, varbit, varchar[], bpchar[], bit[], varbit[]}'::regtype[]) then type end;
end
$base$;

-- Like input_type(), for a value that is then assigned to a column.
create or replace function synapsedb.assignment_type(type oid, modifier integer) returns text language sql stable
    return coalesce(synapsedb.input_type(synapsedb.string_base_type(type), -1), synapsedb.input_type(type, modifier));

-- The cast for both operands of index_operator(), which must already have the type of the key column.
create or replace function synapsedb.index_cast(index oid, place integer) returns text
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $cast$
begin
    return (
        select synapsedb.operand_cast(coalesce(a.atttypid, expression.atttypid), c.opcintype)
        from pg_index i join pg_opclass c on c.oid = i.indclass[place - 1]
        join pg_attribute expression on (expression.attrelid, expression.attnum) = (index, place)
        left join pg_attribute a on (a.attrelid, a.attnum) = (i.indrelid, i.indkey[place - 1])
        where i.indexrelid = index);
end
$cast$;

-- The condition that two expressions of a key column's type are equal for the index.
create or replace function synapsedb.index_equality(index oid, place integer, left_side text, right_side text) returns text
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $equality$
declare
    operand constant text := synapsedb.index_cast(index, place);
begin
    return format('(%s)%s ', left_side, operand) || synapsedb.index_operator(index, place) || format(' (%s)%s%s', right_side, operand,
        (select ' collate ' || nullif(indcollation[place - 1], 0)::regcollation from pg_index where indexrelid = index));
end
$equality$;

-- The condition that two expressions match in a column of a foreign key. They have the types of the referenced and of the
-- referencing column. Where the result is the same, it has the collation of the side that is searched, and so of its index.
create or replace function synapsedb.foreign_key_equality(key oid, place integer, parent text, child text, searches_child boolean)
returns text language plpgsql stable strict set search_path = pg_catalog, pg_temp as $equality$
begin
    return (
        select format('(%s)%s operator(%s.%s) (%s)%s%s', parent, synapsedb.operand_cast(p.atttypid, o.oprleft),
            o.oprnamespace::regnamespace, o.oprname, child, synapsedb.operand_cast(c.atttypid, o.oprright),
            ' collate ' || nullif(case when searches_child and pl.collisdeterministic and cl.collisdeterministic
                then c.attcollation else p.attcollation end, 0)::regcollation)
        from pg_constraint k join pg_operator o on o.oid = k.conpfeqop[place]
        join pg_attribute p on (p.attrelid, p.attnum) = (k.confrelid, k.confkey[place])
        join pg_attribute c on (c.attrelid, c.attnum) = (k.conrelid, k.conkey[place])
        left join pg_collation pl on pl.oid = p.attcollation left join pg_collation cl on cl.oid = c.attcollation
        where k.oid = key);
end
$equality$;

-- Whether PostgreSQL checks the constraint. NOT ENFORCED exists from version 18.
create or replace function synapsedb.is_enforced(checked pg_catalog.pg_constraint) returns boolean language sql stable
    return pg_catalog.to_jsonb(checked) ->> 'conenforced' is distinct from 'false';
