-- Tables on which the two copies of a transaction must have the same effect, although their publishers differ.
create table copies_held (id int primary key, value int);
insert into copies_held values (1, 0);
create table copies_log (entry int);
create table copies_emptied (entry int);
create table copies_origin_1 (id int primary key, writer text);
create table copies_origin_2 (id int primary key, writer text);
select synapsedb.set_policy('copies_origin_1', 'origin_wins(1)');
select synapsedb.set_policy('copies_origin_2', 'origin_wins(2)');
