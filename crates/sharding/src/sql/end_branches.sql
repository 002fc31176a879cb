-- Ends the transaction of a user's branches, and removes what their code can have left in the session.
rollback;
deallocate all;
discard sequences;
do 'begin perform pg_catalog.pg_advisory_unlock_all(); end'
