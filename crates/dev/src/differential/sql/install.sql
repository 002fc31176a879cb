-- The role and the objects that all scenarios share. Extensions are deliberately outside the default search path.
create role differential login password ':password';
-- With enable_seqscan off, the server would compile every statement on a table without an index.
alter role differential set jit = off;
grant set on parameter session_replication_role to differential;
create schema differential_support;
grant usage on schema differential_support to differential;
create table differential_support.barrier (id int primary key, turn bigint not null);
-- The start value exceeds that of an earlier run, whose table a lagging node may still have.
insert into differential_support.barrier values (1, extract(epoch from now()) * 1000);
do $$
declare
    extension text;
begin
    execute format('grant create on database %I to differential', current_database());
    foreach extension in array '{bloom,btree_gin,btree_gist,citext,cube,hstore,isn,ltree,pg_trgm,seg}'::text[] loop
        execute format('create extension if not exists %I schema differential_support', extension);
    end loop;
end $$
