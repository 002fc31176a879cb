-- How an index compares a key column, counted from 1, for the agent's type Equality. Null if the index has no equality.
create or replace function synapsedb.key_equality(index oid, place integer) returns json
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $equality$
declare
    equals constant text := synapsedb.index_operator(index, place);
begin
    return (
        select json_build_object('operator', equals, 'cast', synapsedb.index_cast(index, place),
            'collation', coalesce(' collate ' || nullif(i.indcollation[place - 1], 0)::regcollation, ''),
            'operand_type', c.opcintype::bigint,
            -- citext uses the database's locale, and a Turkish one has another lowercase I.
            'ignores_case', c.opcname in ('citext_ops', 'citext_pattern_ops') and lower('I') = 'i')
        from pg_index i join pg_opclass c on c.oid = i.indclass[place - 1]
        where i.indexrelid = index and equals is not null);
end
$equality$;
