-- Terminates backend $1 if $2 is true, and otherwise cancels its statement.
select case when $2 then pg_catalog.pg_terminate_backend($1::oid::integer) else pg_catalog.pg_cancel_backend($1::oid::integer) end
