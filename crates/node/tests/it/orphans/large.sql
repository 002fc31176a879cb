-- Tables with TOAST values and with 1,500 columns.
create table documents (id int primary key, title text, body text);
alter table documents alter body set storage external;
insert into documents select n, 'first', repeat(md5(n::text), 2000) from generate_series(1, 3) n;
do $$ begin
    execute (select format('create table wide (id int primary key, %s)', string_agg(format('c%s int', n), ', '))
             from generate_series(1, 1499) n);
end $$;
insert into wide (id, c1, c1499) select n, n, n from generate_series(1, 20) n;
