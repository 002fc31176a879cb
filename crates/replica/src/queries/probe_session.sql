-- The probe must not wait for long; so with the sequences.
set statement_timeout = '10s'
