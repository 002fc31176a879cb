-- Stores whether DDL is refused without a majority. No rows.
insert into synapsedb.ddl_lock as l (refuses_without_majority) values ($1)
on conflict (only_row) do update set refuses_without_majority = $1 where l.refuses_without_majority <> $1
