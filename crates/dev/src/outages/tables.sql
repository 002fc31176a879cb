-- The ledger of one commit scope. All writers of a row must use the same scope.
create table {scope}_accounts (id int primary key, balance bigint not null);
insert into {scope}_accounts select generate_series(0, {accounts} - 1), 0;
create table {scope}_transfers (id bigint primary key, source int not null, target int not null)
