-- Checks the modules that read node trees and routine sources, on objects that this server has stored. The caller rolls
-- the transaction back.
create function doubled(n int) returns int immutable return n * 2;
create function tripled(n int) returns int language plpgsql as 'begin return n * 3; end';
create table item (id int, n int, born date, raw bytea, kind regclass, note text, config regconfig);
create text search configuration own_configuration (copy = english);
create view swapped as select n, id from item;
create view computed as select n + 1 as n from item;
create view mixed as select id from item union all select n from item;
create view row_version as select xmin as version from item;
create domain mandatory as int check (value is not null);
create domain absent as int check (value is null);
create domain positive as int check (value is not null and value > 0);

-- The tree that the server stores for a condition on the table item.
create function tree_of(condition text) returns text language plpgsql as $$
declare
    tree text;
begin
    execute format('alter table item add constraint probe check (%s)', condition);
    select conbin::text into strict tree from pg_constraint where (conrelid, conname) = ('item'::regclass, 'probe');
    alter table item drop constraint probe;
    return tree;
end $$;
create function view_tree(relation regclass) returns text
    return (select ev_action::text from pg_rewrite where ev_class = relation);
create function domain_tree(domain regtype) returns text
    return (select conbin::text from pg_constraint where contypid = domain);

do $expressions$
declare
    call text := tree_of('doubled(n) > 0');
begin
    assert synapsedb.tree_has_node(call, 'SUBLINK|FUNCEXPR') and not synapsedb.tree_has_node(call, 'SUBLINK|FUNC');
    assert synapsedb.tree_has_only_nodes(call, 'OPEXPR|FUNCEXPR|VAR|CONST');
    assert not synapsedb.tree_has_only_nodes(call, 'OPEXPR|VAR|CONST');
    assert array(select n from generate_series(0, 7) n where synapsedb.tree_uses_column(call, n)) = '{2}';
    assert synapsedb.tree_uses_column(tree_of('item is not null'), 0);
    assert array(select format('%s %s', function::regproc, is_operator) from synapsedb.tree_calls(call) order by 1)
        = '{doubled f, int4gt t}';
    assert array(select synapsedb.tree_constant_types(call)::regtype) = '{int}';
    assert array(select format('%s %s', field, object) from synapsedb.tree_references(call)) @> array[
        'funcid ' || 'doubled'::regproc::oid, 'opfuncid ' || 'int4gt'::regproc::oid,
        'opno ' || '>(int, int)'::regoperator::oid, 'vartype ' || 'int'::regtype::oid];

    assert not synapsedb.tree_uses_local_identifiers(call);
    assert synapsedb.tree_uses_local_identifiers(tree_of('tableoid > 0'));
    assert synapsedb.tree_uses_local_identifiers(tree_of('kind is null'));
    assert synapsedb.tree_uses_local_identifiers(tree_of($$'item'::regclass is null$$));
    assert not synapsedb.tree_has_time_constant(tree_of('born is null'));
    assert (select every(synapsedb.tree_has_time_constant(tree_of(format('null::%s is null', type))))
        from unnest('{date, time, timetz, timestamp, timestamptz, date[], timestamptz[], tsrange, tstzrange[], daterange,
            datemultirange}'::text[]) type);

    assert synapsedb.hides_dependency(tree_of($$raw::text <> ''$$));
    assert not synapsedb.hides_dependency(tree_of($$n::text <> ''$$));
    assert synapsedb.hides_dependency(tree_of('to_tsvector(config, note) is null'));
    assert synapsedb.hides_dependency(tree_of($$to_tsvector('own_configuration', note) is null$$));
    assert not synapsedb.hides_dependency(tree_of($$to_tsvector('english', note) is null$$));

    assert synapsedb.tree_is_not_null_check(domain_tree('mandatory'));
    assert not synapsedb.tree_is_not_null_check(domain_tree('absent'));
    assert not synapsedb.tree_is_not_null_check(domain_tree('positive'));
end $expressions$;

do $queries$
begin
    assert synapsedb.tree_returns_column(view_tree('swapped'), 1, 'item'::regclass, 2);
    assert not synapsedb.tree_returns_column(view_tree('swapped'), 1, 'item'::regclass, 1);
    assert not synapsedb.tree_returns_column(view_tree('computed'), 1, 'item'::regclass, 2);
    assert not synapsedb.tree_returns_column(view_tree('mixed'), 1, 'item'::regclass, 1);
    assert synapsedb.tree_uses_local_identifiers(view_tree('row_version'));

    -- Before PostgreSQL 16, the tree of a view always has two entries for the view itself, so routines are used here.
    create function reads_table() returns bigint return (select count(*) from item);
    create function reads_function() returns bigint return (select count(*) from generate_series(1, 2));
    create function reads_nothing() returns int return (select 1);
    assert array(select proname from pg_proc where proname ^@ 'reads_' and synapsedb.tree_has_row_source(prosqlbody::text)
        order by 1) = '{reads_function, reads_table}';
end $queries$;

do $sources$
begin
    assert (select synapsedb.routine_source(oid, prosrc) from pg_proc where proname = 'doubled') = 'RETURN (n * 2)';
    assert (select synapsedb.routine_source(oid, prosrc) from pg_proc where proname = 'tripled') = 'begin return n * 3; end';
    assert 'from "a.""b" x' ~ synapsedb.name_pattern('a."b') and 'from "ax""b" x' !~ synapsedb.name_pattern('a."b');
    assert 'from public.item;' ~ synapsedb.name_pattern('item') and 'from items, my_item' !~ synapsedb.name_pattern('item');
    assert array(select synapsedb.words_of('SELECT a$1 FROM "My ""T"""') order by 1)
        = array['My "T"', 'a$1', 'from', 'my', 'select', 't']::name[];
end $sources$;
