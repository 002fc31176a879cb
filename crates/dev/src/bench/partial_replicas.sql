-- {rows} rows for aggregates, and a hundredth as many vectors. Every cluster gets the same ones.
create table event (id int primary key, kind int, amount numeric, note text);
create table embedding (id int primary key, v vector(32));
insert into event select id, id % 10, id % 1000 / 10.0, repeat(md5(id::text), 3) from generate_series(1, {rows}) id;
insert into embedding select id, array(select hashint4(id * 32 + n) / 2e9 from generate_series(0, 31) n) from generate_series(1, {rows} / 100) id;
create index on embedding using hnsw (v vector_l2_ops)
