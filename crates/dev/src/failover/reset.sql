-- Returns the tables of the failover soak to their initial contents.
truncate written, ledger, lists;
update accounts set balance = 0;
update register set value = 0;
