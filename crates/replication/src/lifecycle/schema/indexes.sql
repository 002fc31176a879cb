-- CREATE INDEX CONCURRENTLY that fails leaves an invalid index behind, on its node alone. REINDEX can make it a valid one, and no
-- event trigger tells of that: here it is noticed, so that the other nodes get the index too, and what it forbids.
-- By its name: REINDEX CONCURRENTLY puts another index in its place.
create table if not exists synapsedb.invalid_index (name text primary key);

-- Tells of the indexes that have become valid. Those that are being built are noted as well: the other nodes have them already
-- when that is told.
create or replace function synapsedb.tell_indexes() returns void language plpgsql set search_path = pg_catalog, pg_temp as $tell$
declare
    definition text;
    owner name;
begin
    for definition, owner in
        with gone as (
            delete from synapsedb.invalid_index n
                where not exists (select from pg_index i where i.indexrelid = to_regclass(n.name) and not i.indisvalid)
                returning n.name)
        select pg_get_indexdef(c.oid), pg_get_userbyid(c.relowner) from gone join pg_class c on c.oid = to_regclass(gone.name)
        where c.relkind = 'i'
    loop
        perform synapsedb.tell_statement('CREATE INDEX',
            regexp_replace(definition, '^(CREATE (UNIQUE )?INDEX) ', '\1 IF NOT EXISTS '), owner);
    end loop;
    insert into synapsedb.invalid_index
        select i.indexrelid::regclass::text from pg_index i join pg_class c on c.oid = i.indexrelid
        where not i.indisvalid and c.relkind = 'i' and c.relpersistence = 'p'
            and not exists (select from synapsedb.pending_ddl p join pg_namespace n on n.nspname = p.schema_name
                where (n.oid, p.index_name) = (c.relnamespace, c.relname))
        on conflict do nothing;
end
$tell$;
revoke all on function synapsedb.tell_indexes() from public;
