create type status as enum ('new', 'paid', 'sent');
create table customer (id uuid primary key, email text unique, status status, tags text[], profile jsonb, notes text);
alter table customer alter notes set storage external;
create index on customer using gin (tags);
create index on customer using gin (profile);
create table purchase (id int, region int, customer uuid references customer on delete cascade, total numeric(9, 2),
    primary key (id, region)) partition by list (region);
create table purchase_north partition of purchase for values in (0);
create table purchase_south partition of purchase default;
create table booking (id bigint generated always as identity primary key, period int4range,
    exclude using gist (period with &&));

create procedure shop(i int) language sql as $$
    insert into customer values (md5(i::text)::uuid, i || '@example.com', 'new', array['t' || i % 7],
        jsonb_build_object('n', i), repeat(md5(i::text), 100));
    insert into purchase select 20 * i + line, i % 2, md5(i::text)::uuid, line / 3.0
        from generate_series(0, i % 20) line;
    insert into booking (period) values (int4range(i, i + 1));
    -- The stream omits the unchanged TOAST value.
    update customer set status = 'paid', tags = tags || 'paid'::text where id = md5((i - 3)::text)::uuid;
    update purchase set total = total + 1 where id between 20 * (i - 2) and 20 * (i - 1);
    update purchase set region = 1 - region where id = 20 * (i - 5);
    update purchase set id = -id where id = 20 * (i - 6);
    delete from customer where i % 3 = 0 and id = md5((i - 10)::text)::uuid
$$;

create table plain (id int generated always as identity primary key, body text);
create table deferred_key (id int primary key deferrable);

-- On each node, the trigger records how many rows precede the new one.
create table triggered (id int primary key, earlier int);
create function count_earlier() returns trigger language plpgsql as $$
begin
    new.earlier := count(*) from public.triggered;
    return new;
end $$;
create trigger count_earlier before insert on triggered for each row execute function count_earlier();
alter table triggered enable always trigger count_earlier;

create table contested (id int primary key, writer int);
insert into contested select generate_series(1, 1000)
