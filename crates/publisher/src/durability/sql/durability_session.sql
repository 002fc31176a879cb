-- The monitor's session writes nothing that needs to be durable.
set synchronous_commit = off; set statement_timeout = '10s'
