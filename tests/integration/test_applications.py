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
                assert query(url(port, "documents"), content) == ["text"]

        eventually(all_servers_have_it)
        session.run("drop database documents with (force)")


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
    database_and_large_object_replicate()
    sessions_survive_a_password_change()
