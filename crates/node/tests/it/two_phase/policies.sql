-- A table for each conflict policy, and one without a primary key. A second application of a transaction, or a conflict
-- between one of its copies and a later write, changes the rows of at least one of them.
create table twice_last (id int primary key, value int);
create table twice_first (id int primary key, value int);
create table twice_origin_1 (id int primary key, value int);
create table twice_origin_2 (id int primary key, value int);
create table twice_merge (id int primary key, value int);
create table twice_delta (id int primary key, value int);
create table twice_function (id int primary key, value int);
create table twice_keyless (id int, value int);
create function twice_negate(earlier jsonb, later jsonb) returns jsonb
    language sql as $$ select later || '{"value": -1}' $$;
select synapsedb.set_policy('twice_first', 'first_write_wins');
select synapsedb.set_policy('twice_origin_1', 'origin_wins(1)');
select synapsedb.set_policy('twice_origin_2', 'origin_wins(2)');
select synapsedb.set_policy('twice_merge', 'merge_columns');
select synapsedb.set_delta('twice_delta', 'value');
select synapsedb.set_policy('twice_function', 'function(public.twice_negate)');
