-- Whether a trigger can fire, and fail, when an applied transaction commits.
select exists (select from pg_catalog.pg_trigger where tgdeferrable and tgenabled in ('R', 'A'))::text
