-- Obstacles to an automatic reseed, a paragraph each: the report, the creation, and the removal in the last line.

-- transaction "open" is prepared
begin; prepare transaction 'open';
rollback prepared 'open';

-- replication slot "standby" exists
select pg_create_physical_replication_slot('standby');
select pg_drop_replication_slot('standby');

-- subscription "feed" exists
create subscription feed connection '' publication feed with (connect = false, slot_name = none);
drop subscription feed;

-- sequence public.short has too few values left
create sequence public.short maxvalue 1024; select setval('public.short', 1000);
drop sequence public.short;

-- large object 4000000000 is not replicated
insert into pg_largeobject_metadata (oid, lomowner) values (4000000000, 10);
delete from pg_largeobject_metadata;

-- tablespace "fast" exists
create tablespace fast location '';
drop tablespace fast;

-- keyless is excluded from verification
select synapsedb.set_verification('public.keyless', false);
select synapsedb.set_verification('public.keyless', true);

-- table public.accounts differs between the nodes in database
insert into synapsedb.table_difference values ('public.accounts'::regclass, 'different');
delete from synapsedb.table_difference;

-- a change that the node could not publish is quarantined
insert into synapsedb.quarantine (origin, incarnation, commit_lsn, commit_time, position, kind, reason, is_gap,
    schema_name, table_name, local_relation)
select node, 1, '0/1', now(), 0, 'undecodable', '', false, 'public', 'accounts', 'public.accounts'::regclass
from synapsedb.node;
delete from synapsedb.quarantine where kind = 'undecodable';
