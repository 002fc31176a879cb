-- The keeper's session writes nothing that anybody would miss.
set synchronous_commit = off; set statement_timeout = '10s'
