-- Drops the roles of create_roles.sql, including those of an interrupted run.
drop role if exists differential_app, differential_restricted, differential_superuser, differential_web,
    differential_auditor
