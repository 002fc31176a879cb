-- The owner, the schemas and the extensions of a generated scenario.
set password_encryption = 'scram-sha-256';
create role :schema login replication bypassrls password 'secret';
grant create on database postgres to :schema;
create schema :schema authorization :schema;
create schema :schema_library authorization :schema;
create schema differential_support;
grant usage on schema differential_support to public;
alter role :schema set search_path = :schema, :schema_library, differential_support, public;
do $$ begin
    execute (select string_agg(format('create extension %I schema differential_support', name), ';')
        from unnest('{bloom,btree_gin,btree_gist,citext,cube,hstore,isn,ltree,pg_trgm,seg}'::text[]) name);
end $$;
