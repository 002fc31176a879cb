-- Matches the text of node trees (pg_node_tree), in which PostgreSQL stores expressions. The format is internal, so the patterns must be
-- verified for each major version. The functions have no SET clause, so that they can be inlined; their names are resolved when they
-- are created.

-- Whether a tree has a node of these types. `types` is a regular expression, such as 'CONST|FUNCEXPR'.
create or replace function synapsedb.tree_has_node(tree text, types text) returns boolean language sql immutable parallel safe
    return tree ~ ('[{](' || types || ') ');

-- Whether all nodes of a tree are of these types.
create or replace function synapsedb.tree_has_only_nodes(tree text, types text) returns boolean language sql immutable parallel safe
    return tree !~ ('[{](?!(' || types || ') )');

-- Whether a tree refers to the column with this number. Number 0 is the whole row.
create or replace function synapsedb.tree_uses_column(tree text, number integer) returns boolean language sql immutable parallel safe
    return pg_catalog.strpos(tree, ':varattno ' || number::text || ' ') > 0;

-- Whether every query of a tree returns this column of a table as its output column `place`.
create or replace function synapsedb.tree_returns_column(tree text, place integer, relation oid, number integer) returns boolean
language sql immutable parallel safe
    return (select pg_catalog.every(parts = array[relation::text, number::text]) is true from pg_catalog.regexp_matches(tree,
        ':resno ' || place::text || ' :resname [^:]* :ressortgroupref [0-9]+ :resorigtbl ([0-9]+) :resorigcol ([0-9]+)', 'g') parts);

-- Whether a tree has a system column, or a constant or column of a type such as regclass. Such values differ between nodes.
create or replace function synapsedb.tree_uses_local_identifiers(tree text) returns boolean language sql immutable parallel safe
    return tree ~ ':varattno -|:(const|var)type (24|220[2-6]|4089|4096|4191) ';

-- Whether a tree has a constant of a date or time type, including arrays, ranges and multiranges.
create or replace function synapsedb.tree_has_time_constant(tree text) returns boolean language sql immutable parallel safe
    return tree ~ ':consttype (108[23]|111[45]|118[2-5]|1266|1270|390[89]|391[0-3]|453[345]) ';

-- Whether a tree has a query with a relation or a function in its FROM clause.
create or replace function synapsedb.tree_has_row_source(tree text) returns boolean language sql immutable parallel safe
    return tree ~ ':rtekind [03]';

-- Whether the check of a domain is VALUE IS NOT NULL.
create or replace function synapsedb.tree_is_not_null_check(tree text) returns boolean language sql immutable parallel safe
    return tree ~ '^[{]NULLTEST :arg [{]COERCETODOMAINVALUE [^}]*[}] :nulltesttype 1 :argisrow false';

-- The functions that a tree calls, directly or through an operator.
create or replace function synapsedb.tree_calls(tree text) returns table (function oid, is_operator boolean)
language sql immutable parallel safe
begin atomic
    select parts[2]::pg_catalog.oid, parts[1] is not null from pg_catalog.regexp_matches(tree, ':(op)?funcid ([0-9]+)', 'g') parts;
end;

-- The type of each constant in a tree.
create or replace function synapsedb.tree_constant_types(tree text) returns setof oid language sql immutable parallel safe
begin atomic
    select parts[1]::pg_catalog.oid from pg_catalog.regexp_matches(tree, ':consttype ([0-9]+)', 'g') parts;
end;

-- The functions, operators and types in a tree, each with the name of the field that refers to it. Some fields whose names contain
-- "type" hold the value of an enumeration instead.
create or replace function synapsedb.tree_references(tree text) returns table (field text, object oid)
language sql immutable parallel safe
begin atomic
    select parts[1], parts[2]::pg_catalog.oid
    from pg_catalog.regexp_matches(tree, ':(funcid|opfuncid|opno|[a-z_]*type[a-z]*) ([0-9]+)', 'g') parts;
end;

-- Whether a stored expression may do something that PostgreSQL wrongly treats as immutable: convert bytea or a floating-point
-- number to text, which depends on settings, or use a user's text search configuration, which can be altered.
create or replace function synapsedb.hides_dependency(expression text) returns boolean language sql stable
    return pg_catalog.strpos(expression, '{COERCEVIAIO') > 0 and exists (
            -- A domain has the output function of its base type.
            select from pg_catalog.regexp_matches(expression, ':(?:vartype|funcresulttype|opresulttype|typeId) ([0-9]+)', 'g') used
                join pg_catalog.pg_type on oid = used[1]::pg_catalog.oid
            where typoutput = any ('{pg_catalog.byteaout, pg_catalog.float4out, pg_catalog.float8out}'::pg_catalog.regproc[]))
        or expression ~ ':vartype 3734 |:consttype 3734 [^}]*[[] -?[0-9]+ (?!([1-5]?[0-9]|6[0-3]) 0 0 )';

-- They read only their arguments, and some of their callers run with a client's privileges.
grant execute on function synapsedb.tree_has_node(text, text), synapsedb.tree_has_only_nodes(text, text),
    synapsedb.tree_uses_column(text, integer), synapsedb.tree_uses_local_identifiers(text), synapsedb.tree_has_time_constant(text),
    synapsedb.tree_has_row_source(text), synapsedb.tree_is_not_null_check(text), synapsedb.tree_calls(text),
    synapsedb.tree_constant_types(text), synapsedb.tree_references(text) to public;
