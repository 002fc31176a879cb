-- Sets the statement timeout for the rest of the transaction, in milliseconds. 0 disables it.
select pg_catalog.set_config('statement_timeout', $1, true)
