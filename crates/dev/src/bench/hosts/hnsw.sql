-- An HNSW index with one vector per page. A sparse graph makes it quick to build.
create table document (id bigserial primary key, embedding vector(1024)) with (autovacuum_enabled = off);
insert into document (embedding)
select array(select (random() * 999)::int from generate_series(g, g + 15)) || array_fill(0, array[1008])
from generate_series(1, 8000) g;
create index on document using hnsw (embedding vector_l2_ops) with (m = 4, ef_construction = 8)
