-- Limits the waits of the sessions that write probes and maintain sequences.
set statement_timeout = '10s'
