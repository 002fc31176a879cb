-- Removes a client's session state. Unlike DISCARD ALL, it keeps the prepared statements that clients share.
set transaction isolation level read committed;
set session authorization default;
reset role;
reset all;
close all;
unlisten *;
select pg_catalog.pg_advisory_unlock_all();
discard temp;
discard plans;
