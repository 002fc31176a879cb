-- A row if a transaction of this server has exported the snapshot.
select from pg_catalog.pg_ls_dir('pg_snapshots') as file where file = $1
