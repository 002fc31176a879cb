-- Checks the effect of each direct catalog write on the server's behavior. The caller rolls the transaction back.
create function fails(statement text, expected text) returns boolean language plpgsql as $$
begin
    execute statement;
    return false;
exception when others then
    return sqlstate = expected;
end $$;

do $tables$
begin
    create function doubled(n int) returns int immutable return n * 2;
    create table item (id int generated always as identity primary key, n int not null check (n > 0),
        twice int generated always as (doubled(n)) stored, born date check (born < current_date));
    perform synapsedb.move_rows('item', 'insert into public.item (n, twice) values (-1, 5)', null);
    assert (select twice from item) = 5;
    assert fails('insert into item (n) values (-1)', '23514');
    assert fails('insert into item (n, twice) values (1, 1)', '428C9');

    perform synapsedb.override_columns('item'::regclass, '{2}', is_not_null => false);
    update item set n = null;
    perform synapsedb.skip_checks('item'::regclass);
    update item set id = 100, born = 'infinity';
    perform synapsedb.restore_checks();
    assert fails('update item set id = 101', '428C9') and fails('update item set n = 1', '23514');

    create domain mandatory as int not null;
    create domain derived as mandatory;
    create table joined (n derived);
    assert fails('insert into joined values (null)', '23502');
    perform synapsedb.skip_checks('joined'::regclass);
    insert into joined values (null);
    perform synapsedb.restore_checks();
    assert fails('insert into joined values (null)', '23502');

    perform synapsedb.set_sequence_options('item_id_seq'::regclass, 1, 7);
    assert abs(nextval('item_id_seq') - nextval('item_id_seq')) = 7;

    -- The foreign key prevents TRUNCATE.
    create unlogged table cache (id int primary key);
    create unlogged table cache_user (id int references cache);
    insert into cache values (1);
    assert synapsedb.empty_unlogged_table('cache') is null;
    assert not exists (table cache) and fails('insert into cache values (2), (2)', '23505');
end $tables$;

do $partitions$
begin
    create table parent (id int primary key) partition by list (id);
    create table part partition of parent for values in (1);
    alter table part add constraint one check (id = 1) not valid;
    execute synapsedb.validation_statement('part', 'one');
    assert (select pg_get_constraintdef(oid) from pg_constraint where conname = 'one') = 'CHECK ((id = 1))';
    execute replace(synapsedb.pending_detach_statement('parent'), 'NULL', '''part''');
    alter table parent detach partition part finalize;
end $partitions$;

do $views$
begin
    create materialized view stored as select 1 as n with no data;
    perform synapsedb.set_view_writable('stored', true);
    insert into stored values (2);
    perform synapsedb.set_view_writable('stored', false);
    assert (table stored) = 2 and fails('insert into stored values (2)', '42809');
    create view received as select 3 as n;
    perform synapsedb.swap_view_query('stored'::regclass, ev_action) from pg_rewrite where ev_class = 'received'::regclass;
    refresh materialized view stored;
    assert (table stored) = 3;
end $views$;

do $triggers$
declare
    before_row_insert constant int := 7;
begin
    create table guarded (id int primary key);
    create function guard() returns trigger language plpgsql as 'begin raise sqlstate ''T0001''; end';
    perform synapsedb.put_internal_trigger('guarded', 'guard', 'guard', before_row_insert);
    -- The session has the replica role.
    insert into guarded values (1);
    perform synapsedb.update_trigger(oid, mode => 'A') from pg_trigger where tgname = 'guard' and tgisinternal;
    perform synapsedb.invalidate_relations(array['guarded'::regclass]);
    assert fails('insert into guarded values (2)', 'T0001') and fails('drop function guard', '2BP01');
    perform synapsedb.set_function_body('guard', 'begin raise sqlstate ''T0002''; end');
    assert fails('insert into guarded values (2)', 'T0002');
    perform synapsedb.put_internal_trigger('guarded', 'guard', null, 0);
    insert into guarded values (2);
    drop function guard;
end $triggers$;

do $roles$
declare
    owner_function text;
begin
    create role author;
    perform synapsedb.put_setting('author', false, '["search_path=\"A b\", c", "of_another_version=on"]');
    alter role author set work_mem = '1MB';
    assert (select rolconfig from pg_roles where rolname = 'author')
        = array['search_path="A b", c', 'of_another_version=on', 'work_mem=1MB'];

    create table journal (id int primary key);
    alter table journal owner to author;
    revoke insert on journal from author;
    perform from synapsedb.as_owner('{public.journal}', 'insert into public.journal values (1)', null, true, false, null)
        as r (n bigint);
    assert exists (table journal) and not has_table_privilege('author', 'journal', 'insert');
    owner_function := 'pg_synapsedb.' || synapsedb.owner_function('author'::regrole);
    drop table journal;
    drop role author;
    perform synapsedb.drop_obsolete_owner_objects();
    assert to_regproc(owner_function) is null;
end $roles$;

do $publications$
begin
    create publication everything for all tables;
    assert array(select distinct schemaname from pg_publication_tables where pubname = 'everything') = '{public}';
end $publications$;

do $enums$
begin
    create type mood as enum ('good');
    begin
        alter type mood add value 'bad' before 'good';
    exception when duplicate_object then
    end;
    perform synapsedb.permit_added_enum_values();
    assert 'bad'::mood < 'good';
end $enums$;

do $large_objects$
declare
    generation constant uuid := gen_random_uuid();
begin
    create role reader;
    insert into synapsedb.large_object_page values (4242, generation, 0, 'first');
    insert into synapsedb.large_object values (4242, generation);
    insert into synapsedb.large_object_attributes values (4242, generation, 'reader', null, 'note');
    assert lo_get(4242) = 'first' and obj_description(4242, 'pg_largeobject') = 'note';
    assert fails('drop role reader', '2BP01');
    update synapsedb.large_object_page set data = 'next';
    assert lo_get(4242) = 'next';
    set local application_name = synapsedb;
    delete from synapsedb.large_object_page;
    assert lo_get(4242) = '';
    delete from synapsedb.large_object;
    assert fails('select lo_get(4242)', '42704');
    drop role reader;

    create extension lo;
    create table file (id int primary key, content oid default lo_create(0));
    create trigger manage before delete on file for each row execute function lo_manage(content);
    alter table file enable always trigger manage;
    for wrapped in 0..1 loop
        perform synapsedb.set_large_object_replication(wrapped = 1);
        insert into file values (1);
        assert (select count(*) from synapsedb.large_object) = wrapped;
        delete from file;
        assert not exists (table synapsedb.large_object) and not exists (table pg_largeobject_metadata);
    end loop;
end $large_objects$;

do $extension$ begin
    assert fails('drop extension synapsedb cascade', '2BP01');
end $extension$;
