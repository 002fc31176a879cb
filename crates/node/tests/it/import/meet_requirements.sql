-- Follows the advice of the checks on a generated schema. A keyless table that cannot be streamed is dropped.
reset all;
do $$
declare
    object text;
begin
    for object in select p.oid::regprocedure from pg_proc p join pg_language l on l.oid = prolang
        where proowner = ':schema'::regrole and lanname in ('sql', 'plpgsql') and prokind = 'f'
    loop
        execute format('alter function %s set search_path from current', object);
    end loop;
    for object in select format('%s disable trigger %I', tgrelid::regclass, tgname) from pg_trigger where tgenabled in ('A', 'R') loop
        execute 'alter table ' || object;
    end loop;
    -- Some generated functions are falsely declared immutable, so no restore could rebuild a unique index on them.
    for object in select distinct indexrelid::regclass from pg_index join pg_depend on objid = indexrelid
        join pg_proc p on (p.tableoid, p.oid) = (refclassid, refobjid) where indisunique and proowner = ':schema'::regrole
    loop
        execute 'drop index if exists ' || object;
    end loop;
    -- These checks depend on the time zone or the clock.
    for object in select format('%s drop constraint %I', conrelid::regclass, conname) from pg_constraint
        where contype = 'c' and conislocal and conname ~ '^(visit[0-9]+|job[0-9]+_run_at)_check$'
    loop
        execute 'alter table ' || object;
    end loop;
    foreach object in array array(select oid::regclass::text from pg_class where relowner = ':schema'::regrole and relkind = 'r') loop
        continue when to_regclass(object) is null;
        if exists (select from pg_index where indrelid = object::regclass and indisprimary and indimmediate and not exists (
            select from pg_attribute where attrelid = indrelid and attnum = any (indkey) and attgenerated <> ''))
        then
            execute format('alter table %s replica identity default', object);
        elsif exists (select from pg_attribute where attrelid = object::regclass and attgenerated <> '') then
            execute format('drop table %s cascade', object);
        else
            begin
                execute format('select distinct * from %s; alter table %1$s replica identity full', object);
            exception when undefined_function then
                execute format('drop table %s cascade', object);
            end;
        end if;
    end loop;
end $$;
