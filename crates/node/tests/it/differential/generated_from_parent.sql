-- A generated path reads the parent row, and a seed inserts the rows individually in one transaction.
create function category_path(parent int, label text) returns text language plpgsql immutable as $$ begin return concat((select c.path from category c where c.id = parent), '/', label); end $$;
create table category (id int primary key, parent_id int references category, name text, path text generated always as (category_path(parent_id, name)) stored);
begin;
insert into category values (1, null, 'a');
insert into category values (2, 1, 'b');
insert into category values (3, 2, 'c');
insert into category values (4, 3, 'd');
insert into category values (5, 4, 'e');
commit;
