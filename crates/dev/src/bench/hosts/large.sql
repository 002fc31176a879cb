-- A table of 470 MB with one row per page. Its rows are deterministic, so that subscribers need no copy.
create table large (id int primary key, n int, pad text) with (fillfactor = 10, autovacuum_enabled = off);
insert into large select g, 0, repeat('x', 500) from generate_series(1, 60000) g;
analyze large
