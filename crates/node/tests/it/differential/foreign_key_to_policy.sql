-- A new foreign key references a table with a forced tenant policy.
create table project (id int primary key, tenant int not null);
create table task (id int primary key, project_id int);
insert into project values (1, 7);
insert into task values (1, 1);
alter table project enable row level security, force row level security;
create policy tenant_isolation on project using (tenant = current_setting('app.current_tenant')::int);
set app.current_tenant = '7';
alter table task add constraint task_project_fk foreign key (project_id) references project (id);
