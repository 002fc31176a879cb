-- Replaces IMPORT FOREIGN SCHEMA with the definitions of its tables. Another node may not reach the foreign server, or may find other
-- tables there by the time it applies the statement.

create or replace function synapsedb.options_clause(options text[]) returns text
language sql stable set search_path = pg_catalog, pg_temp as $options$
    select 'OPTIONS (' || string_agg(format('%I %L', option_name, option_value), ', ') || ')' from pg_options_to_table(options)
$options$;

create or replace function synapsedb.described_foreign_table(relation regclass) returns text
language sql stable set search_path = pg_catalog, pg_temp set datestyle = iso set extra_float_digits = 3 as $described$
    select format('CREATE FOREIGN TABLE %s (%s) SERVER %I %s', relation, concat_ws(', ', (
            select string_agg(concat_ws(' ', quote_ident(attname), format_type(atttypid, atttypmod),
                synapsedb.options_clause(attfdwoptions), 'COLLATE ' || nullif(attcollation, 0)::regcollation::text,
                case when attnotnull then 'NOT NULL' end,
                case attgenerated when '' then 'DEFAULT (' else 'GENERATED ALWAYS AS (' end || pg_get_expr(adbin, adrelid)
                    || case attgenerated when '' then ')' when 's' then ') STORED' else ') VIRTUAL' end), ', ' order by attnum)
            from pg_attribute left join pg_attrdef on (adrelid, adnum) = (attrelid, attnum)
            where attrelid = relation and attnum > 0 and not attisdropped), (
            select string_agg(format('CONSTRAINT %I %s', conname, pg_get_constraintdef(oid)), ', ' order by oid)
            from pg_constraint where conrelid = relation and contype = 'c')),
        (pg_identify_object_as_address('pg_foreign_server'::regclass, ftserver, 0)).object_names[1], synapsedb.options_clause(ftoptions))
    from pg_foreign_table where ftrelid = relation
$described$;

-- The statements that create the tables of the running IMPORT FOREIGN SCHEMA.
create or replace function synapsedb.imported_tables() returns text language plpgsql set search_path = pg_catalog, pg_temp as $imported$
begin
    if exists (select from pg_event_trigger_ddl_commands()
        where object_type <> 'foreign table' or exists (select from pg_inherits where inhrelid = objid))
    then
        raise exception 'cannot replicate IMPORT FOREIGN SCHEMA because it creates sequences, partitions or child tables'
            using errcode = 'feature_not_supported', detail = 'The statement was rolled back.', hint = 'Use CREATE FOREIGN TABLE.';
    end if;
    return (select string_agg(synapsedb.described_foreign_table(objid), E';\n' order by objid)
        from (select distinct objid from pg_event_trigger_ddl_commands()) imported);
end
$imported$;

revoke all on function synapsedb.options_clause(text[]), synapsedb.described_foreign_table(regclass), synapsedb.imported_tables()
    from public;
