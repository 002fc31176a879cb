-- Statements that fetch the same number of rows at any size of the tables. The transaction's node lacks :id and :tenant.
select * from open_job where id = :id
select * from total where tenant = ':tenant' and day = '2020-01-03'
select * from job where id > 20 order by id limit 5
select md5(note) from open_job where id > 20 order by id limit 5 offset 2
select * from usage where (tenant, day) > (':tenant', '2020-01-03') order by tenant, day limit 2
select exists (select from job where state = 0)
select from job a where id = :id and exists (select from job b where b.id = a.id and b.state = 0)
select from job where id = :id and not exists (select from job where state = 0)
select * from job join (values (:id), (1)) v (id) using (id)
select * from job join unnest(array[:id, 90]) with ordinality v (id, n) using (id) order by n
update job set state = 2 from (values (':id'), ('90')) v (id) where job.id = v.id::int
update open_job set note = 'a' where id = :id
update job set state = v.state from (values (:id, 2)) v (id, state) where job.id = v.id
update job set state = v.s from (values (:id, 2), (90, 3)) v (i, s) where id = i
update job set state = v.s from unnest(array[:id, 90], array[2, 3]) v (i, s) where job.id = v.i
insert into usage values (':tenant', '2020-01-03', 1) on conflict (tenant, day) do update set n = usage.n + 1
insert into job select * from unnest(array[:id, 90]) on conflict do nothing
merge into job using (select :id as id) v on job.id = v.id when matched then delete when not matched then insert values (v.id)
with v (id) as (values (:id), (90)) merge into job using v on job.id = v.id when matched then update set state = 1
select id from job where state = 0 order by id limit 9 for update skip locked
update job set state = 1 where id = (select id from job where state = 0 order by id limit 1 for update skip locked)
with next as (select id from job where id >= :id order by id limit 3 for update skip locked)
    update job set state = 1 from next where job.id = next.id
delete from job where id in (select id from job order by id limit 9)
select note collate "C" from job where id = :id or note > 'x'
