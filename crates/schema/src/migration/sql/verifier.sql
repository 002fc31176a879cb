-- The password verifier of role $1, if the role can log in.
select rolpassword from pg_catalog.pg_authid
where rolname = $1::text and rolcanlogin and (rolvaliduntil is null or rolvaliduntil > pg_catalog.now())
