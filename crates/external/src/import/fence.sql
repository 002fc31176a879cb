-- The fence of an import. Its state is a sequence, which every transaction sees at once.
create schema if not exists {name};
create sequence if not exists {name}.is_closed minvalue 0;
create or replace function {name}.refuse_write() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $refuse$
begin
    if pg_sequence_last_value('{name}.is_closed') = 1 then
        raise exception 'cannot write to table "%", because the database has moved to SynapseDB', tg_table_name
            using errcode = 'read_only_sql_transaction', hint = 'DROP SCHEMA {name} CASCADE allows writes again.';
    end if;
    return null;
end
$refuse$
