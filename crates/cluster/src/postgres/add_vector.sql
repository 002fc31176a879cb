-- Creates pgvector in a new database if it is installed on this host.
do $vector$
begin
    if exists (select from pg_available_extensions where name = 'vector') then
        create extension if not exists vector with schema public;
    end if;
end
$vector$
