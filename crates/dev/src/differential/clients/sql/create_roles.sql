-- The clients' roles, and the default settings of the roles and the database.
create role differential_web;
create role differential_auditor;
create role differential_app login password ':verifier' in role differential_web, differential_auditor;
create role differential_restricted login password ':verifier' in role differential_web, differential_auditor;
create role differential_superuser login superuser password ':verifier';
alter role differential_app set work_mem = '3MB';
alter role differential_app in database differential_clients set app.region = 'of_role';
alter role differential_restricted set role = 'differential_web';
alter role differential_restricted set app.tenant = 'west';
alter database differential_clients set work_mem = '2MB';
alter database differential_clients set timezone = 'Europe/Berlin';
alter database differential_clients set datestyle = 'ISO, MDY';
alter database differential_clients set app.region = 'of_database'
