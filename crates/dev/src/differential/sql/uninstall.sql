-- Drops the objects of install.sql and of all scenarios, including those of an interrupted run.
do $$
begin
    if to_regnamespace('differential_support') is not null then
        drop owned by differential cascade;
        drop schema differential_support cascade;
        drop role differential;
    end if;
end $$
