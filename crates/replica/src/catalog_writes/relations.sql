-- Catalog writes for tables, views and sequences.

-- Makes all sessions and logical decoding discard what they have cached about these relations. Any DDL with that effect
-- would lock them and fire event triggers.
create or replace function synapsedb.invalidate_relations(relations oid[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $invalidate$
begin
    update pg_class set relnatts = relnatts where oid = any (relations);
end
$invalidate$;

-- The same for a table that VACUUM may be processing. VACUUM updates pg_class, but never the row of a system column.
create or replace function synapsedb.invalidate_table(relation oid) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $invalidate$
begin
    update pg_attribute set attnum = attnum where attrelid = relation and attname = 'cmax';
end
$invalidate$;

-- Makes all sessions discard all cached plans; DISCARD PLANS affects only one. Any schema has this effect, and callers
-- that name the same schema wait for each other.
create or replace function synapsedb.invalidate_plans(schema name) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $invalidate$
begin
    update pg_namespace set nspname = nspname where nspname = schema;
end
$invalidate$;

-- Sets the given properties of a relation. No command suspends checks or indexes, and GRANT and ALTER TABLE would fire
-- event triggers. A caller that suspends something or adds privileges must restore the value before it commits.
create or replace function synapsedb.override_relation(relation oid, checks integer default null,
    has_triggers boolean default null, has_rules boolean default null, has_indexes boolean default null,
    privileges aclitem[] default null) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $override$
begin
    update pg_class set relchecks = coalesce(checks, relchecks), relhastriggers = coalesce(has_triggers, relhastriggers),
        relhasrules = coalesce(has_rules, relhasrules), relhasindex = coalesce(has_indexes, relhasindex),
        relacl = coalesce(privileges, relacl)
    where oid = relation;
end
$override$;

-- The same for columns. ALTER TABLE would take an exclusive lock, and cannot make a column generated again.
create or replace function synapsedb.override_columns(relation oid, numbers integer[], generated "char" default null,
    identity "char" default null, is_not_null boolean default null) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $override$
begin
    update pg_attribute set attgenerated = coalesce(generated, attgenerated),
        attidentity = coalesce(identity, attidentity), attnotnull = coalesce(is_not_null, attnotnull)
    where attrelid = relation and attnum = any (numbers);
end
$override$;

-- The same for a domain. ALTER DOMAIN would scan all its columns, and reject the nulls that an outer join has stored.
create or replace function synapsedb.override_domain(domain oid, is_not_null boolean) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $override$
begin
    update pg_type set typnotnull = is_not_null where oid = domain;
end
$override$;

-- Replaces the expression of a check. Dropping and adding the constraint would lock and scan the table. The update
-- invalidates cached domains, but not cached tables.
create or replace function synapsedb.put_check_expression(id oid, expression pg_node_tree) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $put$
declare
    relation oid;
begin
    update pg_constraint set conbin = expression where oid = id returning conrelid into relation;
    perform synapsedb.invalidate_table(relation);
end
$put$;

-- Replaces the query of a materialized view, which no command can do, and returns the previous query.
create or replace function synapsedb.swap_view_query(relation oid, query pg_node_tree) returns pg_node_tree
language plpgsql set search_path = pg_catalog, pg_temp as $swap$
declare
    previous constant pg_node_tree := ev_action from pg_rewrite where ev_class = relation;
begin
    update pg_rewrite set ev_action = query where ev_class = relation;
    perform synapsedb.invalidate_table(relation);
    return previous;
end
$swap$;

-- A materialized view rejects INSERT, and a refresh could give a copy other rows than the original has.
-- It therefore counts as a table while it is filled, within the transaction that has created it.
create or replace function synapsedb.set_view_writable(relation regclass, is_writable boolean) returns void language sql
set search_path = pg_catalog, pg_temp as $writable$
    update pg_class
    set relkind = case when is_writable then 'r' else 'm' end::"char", relhasrules = not is_writable, relispopulated = true
    where oid = relation and relkind = case when is_writable then 'm' else 'r' end::"char"
        and exists (select from pg_rewrite where ev_class = relation and ev_type = '1')
$writable$;

-- Repairs a sequence during the installation. ALTER SEQUENCE would wait for every transaction that has called nextval(),
-- and would fire the event triggers of the previous release.
create or replace function synapsedb.set_sequence_options(sequence oid, start bigint, increment bigint) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $set$
begin
    update pg_sequence set seqstart = start, seqincrement = increment where seqrelid = sequence;
end
$set$;

-- The next two functions return statements for other nodes, which may run a release without the functions of this file.

-- Marks a check as valid. VALIDATE CONSTRAINT would scan the table.
create or replace function synapsedb.validation_statement(relation regclass, name name) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $validation$
begin
    return format(
        'update pg_constraint set convalidated = true where contype = ''c'' and conname = %2$L and not convalidated
            and conrelid = any (%1$L::regclass || array(select relid from pg_partition_tree(%1$L)))', relation, name);
end
$validation$;

-- Copies this node's marks of a pending detach, and invalidates the cached partitions. No command sets only the mark.
create or replace function synapsedb.pending_detach_statement(parent regclass) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $pending$
begin
    return format('lock table only %1$s in share update exclusive mode;
        update pg_inherits set inhdetachpending = not inhdetachpending
            where inhparent = %1$L::regclass and inhdetachpending <> (inhrelid is not distinct from %2$L::regclass);
        update pg_class set relnatts = relnatts where oid = %1$L::regclass',
        parent, (select inhrelid::regclass from pg_inherits where inhparent = parent and inhdetachpending));
end
$pending$;

revoke all on function synapsedb.invalidate_relations(oid[]), synapsedb.invalidate_table(oid),
    synapsedb.invalidate_plans(name), synapsedb.override_relation(oid, integer, boolean, boolean, boolean, aclitem[]),
    synapsedb.override_columns(oid, integer[], "char", "char", boolean), synapsedb.override_domain(oid, boolean),
    synapsedb.put_check_expression(oid, pg_node_tree), synapsedb.swap_view_query(oid, pg_node_tree),
    synapsedb.set_view_writable(regclass, boolean), synapsedb.set_sequence_options(oid, bigint, bigint),
    synapsedb.validation_statement(regclass, name), synapsedb.pending_detach_statement(regclass) from public;
