-- A rewrite with computed values on a table with such an index.
create function strip_accents(text) returns text language sql immutable as $$ select translate($1, 'éè', 'ee') $$;
create function search_key(text) returns text language sql immutable as $$ select lower(strip_accents($1)) $$;
create table person (id int primary key, name text);
create index person_search on person (search_key(name));
insert into person values (1, 'Ann'), (2, 'Bob');
-- compare
-- After a switchover, the apply sessions have not cached the index expression.
-- switchover
alter table person add column uid uuid not null default gen_random_uuid();
