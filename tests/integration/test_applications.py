#!/usr/bin/env python3
"""Additional databases, large objects and password changes on the attached servers of the Compose cluster."""

from contextlib import ExitStack

from bank import TimedSession, query
from sql import Session
from test_operations import eventually

WRITE, SERVERS = 5002, (5432, 5433, 5434)


def url(port, database="synapsedb"):
    return f"postgresql://synapsedb:synapsedb@localhost:{port}/{database}"


def database_and_large_object_replicate():
    with Session(url(WRITE)) as session:
        session.run("create database documents")
        [oid] = query(url(WRITE, "documents"), "select lo_from_bytea(0, 'text')")

        # lo_get alone would raise an error on a node that has not applied the transaction yet.
        content = f"select encode(lo_get(oid), 'escape') from pg_largeobject_metadata where oid = {oid}"

        def all_servers_have_it():
            for port in SERVERS:
                # CREATE DATABASE does not wait for a node that has missed a heartbeat.
                assert query(url(port), "select datconnlimit from pg_database where datname = 'documents'") == ["-1"]
                assert query(url(port, "documents"), content) == ["text"]

        eventually(all_servers_have_it)
        session.run("drop database documents with (force)")


def additional_database_is_sharded():
    with Session(url(WRITE)) as session:
        session.run("create database shop")
        shop = url(WRITE, "shop")
        query(shop, "create table t (k int primary key, v int); insert into t select generate_series(1, 99), 0")
        query(shop, "select synapsedb.distribute('t', 'k')")

        def every_node_writes():
            update = "update t set v = 1 where k = {} returning (select node from synapsedb.node)"
            assert len({query(shop, update.format(key))[0] for key in range(1, 21)}) == len(SERVERS)

        def all_servers_agree():
            for port in SERVERS:
                assert query(url(port, "shop"), "select sum(v) from t") == ["20"]

        eventually(every_node_writes)
        eventually(all_servers_agree)
        stores_two_replicas(shop)
        session.run("drop database shop with (force)")


def stores_two_replicas(shop):
    query(shop, "select synapsedb.distribute('t', 'k', replicas => 2)")

    def shards_are_placed():
        assert query(shop, "select distinct state from synapsedb.shard_replicas") == ["stored"]

    eventually(shards_are_placed)
    assert sum(int(query(url(port, "shop"), "select count(*) from t")[0]) for port in SERVERS) == 2 * 99
    query(shop, "update t set v = v + 1")
    assert query(shop, "select sum(v) from t") == ["119"]


def sessions_survive_a_password_change():
    with ExitStack() as stack:
        sessions = [stack.enter_context(TimedSession(url(WRITE))) for _ in range(15)]
        for session in sessions:
            session.run("select 1")
        # The new salt invalidates the routers' keys, and concurrent transactions need new server connections.
        sessions[0].run("alter role synapsedb password 'synapsedb'")
        for session in sessions:
            session.run("begin")
            assert session.run("select current_user") == ["synapsedb"]


if __name__ == "__main__":
    # Unlike the clients of the bank, these do not retry.
    TimedSession.timeout_seconds = 120
    database_and_large_object_replicate()
    additional_database_is_sharded()
    sessions_survive_a_password_change()
