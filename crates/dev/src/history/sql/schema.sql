-- The lists, and the objects that append to them without showing a write in the statement's text.
-- The number n belongs to the list n / 100.
drop schema if exists history cascade;
create schema history;

-- Each number has a stamp, which records the server that appended it and the time.
create table history.lists (
    key int primary key,
    numbers int[] not null,
    stamps text[] not null
        default array[current_setting('cluster_name') || '@' || extract(epoch from clock_timestamp())]
);

create function history.append(number int) returns int language sql as $$
    insert into history.lists as list (key, numbers) values (number / 100, array[number])
    on conflict (key) do update set numbers = list.numbers || excluded.numbers, stamps = list.stamps || excluded.stamps
    returning key
$$;

create procedure history.call_append(number int) language plpgsql as $$
begin
    perform history.append(number);
end
$$;

create function history.run(command text) returns void language plpgsql as $$
begin
    execute command;
end
$$;

create operator history.### (rightarg = int, function = history.append);

-- A view takes no arguments, so a query selects the number by its digits in base 1,000.
create table history.digits (digit int primary key);
insert into history.digits select generate_series(0, 999);
create view history.appender as
select m.digit as millions, t.digit as thousands, u.digit as units,
    history.append(m.digit * 1000000 + t.digit * 1000 + u.digit)
from history.digits m, history.digits t, history.digits u;

create function history.forward() returns trigger language plpgsql as $$
begin
    perform history.append(new.number);
    return new;
end
$$;

create view history.inbox as select 0 as number;
create trigger forward instead of insert on history.inbox for each row execute function history.forward();

create table history.deferred_inbox (id uuid primary key default gen_random_uuid(), number int not null);
create constraint trigger forward after insert on history.deferred_inbox deferrable initially deferred
    for each row execute function history.forward();
