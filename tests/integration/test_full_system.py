#!/usr/bin/env python3
"""Twelve checks of a running cluster, each with real work on all nodes.

    python tests/integration/test_full_system.py [NAME ...]

Without options it talks to the ports of ./start.sh and of docker-compose.yml. The failover check kills the server of
the primary, and the updates check restarts all nodes, one at a time.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from sql import Session, SqlError

ROOT = Path(__file__).resolve().parents[2]
SUCCESS = "00000"
OWNERS = "select count(distinct owner) from synapsedb.shards"
PREPARED = "select count(*) from pg_prepared_xacts where gid like 'synapsedb%'"
ATTEMPTS = 5
# The errors that a stalled node can cause before a commit: rolled back, no eligible node, or a lost connection.
TRANSIENT = ("40001", "57P01", "57P03", "08006")


class InconclusiveError(Exception):
    """A stalled node has caused a legal outcome other than the one under test."""


class Skipped(Exception):
    """Why a check was not made."""


class Cluster:
    """Where the cluster is reached."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.password: str = os.environ.get("PGPASSWORD") or os.environ.get("POSTGRES_PASSWORD") or "synapsedb"
        self.host: str = arguments.host
        base: int | None = arguments.port_base
        self.in_containers = base is None and shutil.which("docker") is not None
        first = base + 32 if base else 5432
        http = base + 80 if base else 8080
        self.read = self.url(base + 1 if base else 5001)
        self.write = self.url(base + 2 if base else 5002)
        self.nodes = [self.url(first + number) for number in range(arguments.nodes)]
        self.http = [http + 4 * number for number in range(arguments.nodes)]

    def url(self, port: int) -> str:
        return f"postgresql://synapsedb:{self.password}@{self.host}:{port}/synapsedb"

    def writer(self, node: int, scope: str) -> Session:
        """A session at the read endpoint that runs on a node, counted from 0, and commits in this scope."""
        session = Session(self.read)
        session.run(f"set synapsedb.route = 'node {node + 1}'")
        session.run(f"set synapsedb.commit_scope = '{scope}'")
        return session

    def ask(self, node: int, path: str, offset: int = 0) -> tuple[int, str]:
        """GET of a route of a node, which is counted from 0: status and body."""
        request = urllib.request.Request(f"http://{self.host}:{self.http[node] + offset}{path}")
        try:
            with urllib.request.urlopen(request, timeout=10) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def show(self, statement: str, expected: str, seconds: float = 30) -> None:
        """Waits until all nodes answer the same."""
        for number, url in enumerate(self.nodes, 1):
            session = Session(url)
            deadline = time.monotonic() + seconds
            while True:
                try:
                    seen = "\n".join(session.run(statement))
                except SqlError as error:
                    seen = str(error)
                    session.close()
                    session = Session(url)
                if seen == expected:
                    break
                if time.monotonic() > deadline:
                    raise AssertionError(f"node {number} answers {seen!r} instead of {expected!r} to: {statement}")
                time.sleep(0.05)
            session.close()


def fresh(name: str) -> str:
    """The name of a table that no earlier run has used."""
    return f"check_{name}_{uuid.uuid4().hex[:8]}"


def table(cluster: Cluster, name: str, columns: str) -> str:
    """A new table that is there on all nodes."""
    made = fresh(name)
    with Session(cluster.nodes[0]) as session:
        session.run(f"create table {made} ({columns})")
    cluster.show(f"select to_regclass('{made}') is not null", "t")
    return made


def drop(cluster: Cluster, name: str) -> None:
    with Session(cluster.nodes[0]) as session:
        session.run(f"drop table if exists {name}")


def replication(cluster: Cluster) -> str:
    made = table(cluster, "replication", "id serial primary key, username text, node int")
    count = len(cluster.nodes)
    for number, url in enumerate(cluster.nodes, 1):
        with Session(url) as session:
            users = f"select 'user ' || n, {number} from generate_series(1, 100) n"
            session.run(f"insert into {made} (username, node) {users}")
    counts = f"select count(*), count(distinct id), count(distinct node) from {made}"
    cluster.show(counts, f"{100 * count}|{100 * count}|{count}")
    with Session(cluster.nodes[-1]) as session:
        session.run(f"update {made} set username = 'changed' where node = 1")
        session.run(f"delete from {made} where node = {count}")
    changed = f"select count(*), count(*) filter (where username = 'changed') from {made}"
    cluster.show(changed, f"{100 * (count - 1)}|100")
    drop(cluster, made)
    return f"{100 * count} rows from {count} nodes are on each of them"


def sqlstate(session: Session) -> str:
    """The SQLSTATE of the oldest statement whose response has not been read."""
    try:
        session.answer()
    except SqlError as error:
        return error.state
    return SUCCESS


def repeat(scenario: Callable[..., None], *arguments: Any) -> None:
    """Runs a scenario until an attempt is conclusive. A failed assertion is never retried."""
    reasons = []
    for attempt in range(ATTEMPTS):
        time.sleep(attempt)
        try:
            scenario(*arguments)
            return
        except InconclusiveError as error:
            reasons.append(str(error))
        except SqlError as error:
            if error.state not in TRANSIENT:
                raise
            reasons.append(str(error))
    raise AssertionError(f"{scenario.__name__} was inconclusive {ATTEMPTS} times: {reasons}")


def race(cluster: Cluster, statements: list[str]) -> None:
    """Runs one statement on each of the first nodes, and commits them concurrently. Exactly one must commit."""
    with ExitStack() as stack:
        rivals = [stack.enter_context(cluster.writer(node, "majority")) for node in range(len(statements))]
        for rival, statement in zip(rivals, statements, strict=True):
            rival.run("begin")
            rival.run(statement)
        for rival in rivals:
            rival.send("commit")
        states = sorted(sqlstate(rival) for rival in rivals)
    if set(states) == {"40001"}:
        raise InconclusiveError(f"all of {statements} were rolled back")
    assert states == [SUCCESS] + ["40001"] * (len(rivals) - 1), f"the commits of {statements} returned {states}"


def constraints(cluster: Cluster) -> None:
    """Unique and foreign key constraints hold between concurrent transactions on different nodes."""
    parents = table(cluster, "parents", "id int primary key, name text unique")
    children = table(cluster, "children", f"id int primary key, parent int references {parents} on delete cascade")
    repeat(race, cluster, [f"insert into {parents} values ({node}, 'taken')" for node in range(len(cluster.nodes))])
    cluster.show(f"select count(*) from {parents}", "1")
    repeat(race, cluster, [f"delete from {parents}", f"insert into {children} select 1, id from {parents}"])
    # Either the parent and the child exist, or neither does.
    cluster.show(f"select (select count(*) from {parents}) = (select count(*) from {children})", "t")
    cluster.show(PREPARED, "0")
    cluster.show(f"select count(*) from synapsedb.conflict where table_name in ('{parents}', '{children}')", "0")
    drop(cluster, children)
    drop(cluster, parents)


def transfers(cluster: Cluster) -> int:
    """All nodes transfer money between the same two accounts, and no update is lost. Returns the number of commits."""
    accounts = table(cluster, "accounts", "id int primary key, balance int")
    ledger = table(cluster, "ledger", "id int primary key")
    with Session(cluster.nodes[0]) as session:
        session.run(f"insert into {accounts} values (1, 0), (2, 0)")
    cluster.show(f"select count(*) from {accounts}", "2")
    per_node, timeout = 10, 120

    def write(node: int) -> None:
        with cluster.writer(node, "majority" if node else "all") as session:
            done, in_doubt, deadline = 0, False, time.monotonic() + timeout
            while done < per_node:
                assert time.monotonic() < deadline, f"node {node + 1} has committed only {done} transfers"
                try:
                    session.run("begin")
                    balance = int(session.value(f"select balance from {accounts} where id = 1 for update"))
                    session.run(f"update {accounts} set balance = {balance - 1} where id = 1")
                    session.run(f"update {accounts} set balance = balance + 1 where id = 2")
                    session.run(f"insert into {ledger} values ({node * per_node + done})")
                    session.run("commit")
                except SqlError as error:
                    # After an unknown outcome, a duplicate ledger entry shows that the transfer has committed.
                    has_committed = in_doubt and error.state == "23505"
                    if not has_committed and error.state not in ("40001", "40P01", "57P03", "08007"):
                        raise
                    in_doubt = in_doubt or error.state == "08007"
                    session.run("rollback")
                    if not has_committed:
                        continue
                done, in_doubt, deadline = done + 1, False, time.monotonic() + timeout

    with ThreadPoolExecutor(len(cluster.nodes)) as pool:
        list(pool.map(write, range(len(cluster.nodes))))
    total = per_node * len(cluster.nodes)
    books = f"select balance, (select count(*) from {ledger}) from {accounts} order by id"
    cluster.show(books, f"{-total}|{total}\n{total}|{total}")
    cluster.show(PREPARED, "0")
    drop(cluster, ledger)
    drop(cluster, accounts)
    return total


def transactions(cluster: Cluster) -> str:
    users = table(cluster, "users", "id int primary key, username text")
    orders = table(cluster, "orders", f"id int primary key, user_id int references {users}, amount numeric")
    with Session(cluster.write) as session:
        for number in range(1, 21):
            session.run("begin")
            session.run(f"insert into {users} values ({number}, 'user')")
            session.run(f"insert into {orders} values ({number}, {number}, 99.99)")
            session.run("commit" if number % 2 else "rollback")
    for url in cluster.nodes:
        with Session(url) as session:
            seen = session.value(f"select (select count(*) from {users}) - (select count(*) from {orders})")
            assert seen == "0", f"half a transaction is seen: {seen}"
    cluster.show(f"select count(*), sum(amount) from {orders} join {users} u on u.id = user_id", "10|999.90")
    drop(cluster, orders)
    drop(cluster, users)
    constraints(cluster)
    total = transfers(cluster)
    return f"commits and rollbacks are atomic; constraints hold across nodes; {total} global transfers lost no update"


def consensus(cluster: Cluster) -> str:
    deadline = time.monotonic() + 20
    while True:
        told = [json.loads(cluster.ask(node, "/raft/status")[1]) for node in range(len(cluster.nodes))]
        agreed = {(answer["leader"], answer["term"], json.dumps(answer["state"], sort_keys=True)) for answer in told}
        if len(agreed) == 1 and told[0]["leader"] is not None:
            break
        assert time.monotonic() < deadline, f"the nodes do not agree: {told}"
        time.sleep(0.1)
    members = told[0]["state"]["members"]
    assert len(members) >= len(cluster.nodes), f"{len(members)} members are known"
    leader, term, state = told[0]["leader"], told[0]["term"], told[0]["state"]
    return f"leader {leader} in term {term}, primary {state['primary']}, seen alike by all"


def vectors(cluster: Cluster) -> str:
    made = table(cluster, "vectors", "id serial primary key, title text, embedding_json jsonb")
    with Session(cluster.nodes[0]) as session:
        session.run(
            f"insert into {made} (title, embedding_json) values ('Doc 1', '[0.1, 0.2, 0.3, 0.4]'),"
            " ('Doc 2', '[0.2, 0.3, 0.4, 0.5]'), ('Doc 3', '[0.9, 0.8, 0.7, 0.6]')"
        )
        has_vector = session.value("select count(*) from pg_extension where extname = 'vector'") == "1"
    asked = "'[0.15, 0.25, 0.35, 0.45]'"
    near = f"select string_agg(title, ',' order by synapsedb.cosine_distance(embedding_json, {asked})) from {made}"
    cluster.show(near, "Doc 2,Doc 1,Doc 3")
    if not has_vector:
        drop(cluster, made)
        return "the nearest document is the same on all nodes; pgvector is not installed"
    with Session(cluster.nodes[-1]) as session:
        session.run(f"alter table {made} add embedding vector(4)")
        session.run(f"update {made} set embedding = embedding_json::text::vector")
        session.run(f"create index on {made} using hnsw (embedding vector_cosine_ops)")
    near = f"select string_agg(title, ',' order by embedding <=> {asked}) from {made}"
    cluster.show(near, "Doc 2,Doc 1,Doc 3")
    cluster.show(f"select count(*) from pg_indexes where tablename = '{made}' and indexdef like '%hnsw%'", "1")
    drop(cluster, made)
    return "the nearest document is the same on all nodes, by JSON and by pgvector with an HNSW index"


def write_to_owners(cluster: Cluster, made: str) -> None:
    """Each row is written on its owner, and one transaction then changes the rows of all owners."""
    with Session(cluster.write) as session:
        session.run(f"select synapsedb.distribute('{made}', 'id')")
        session.run(f"delete from {made}")
    cluster.show(OWNERS, str(len(cluster.nodes)), 120)
    with Session(cluster.write) as session:
        for key in range(30):
            session.run(f"insert into {made} values ({key}, (select node from synapsedb.node), 0)")
        owned = f"select count(*) from {made} join synapsedb.shards on (shard, owner) = (synapsedb.shard_of(id), node)"
        if session.value(owned) != "30":
            raise InconclusiveError("rows were not written on the current owners of their shards")
        session.run(f"update {made} set balance = balance + 1")


def sharding(cluster: Cluster) -> str:
    if len(cluster.nodes) < 3:
        raise Skipped("shards are spread over three or more nodes")
    made = table(cluster, "sharding", "id int primary key, node int, balance int")
    try:
        repeat(write_to_owners, cluster, made)
        cluster.show(f"select sum(balance) from {made}", "30")
        assert made in cluster.ask(0, "/shards")[1], "GET /shards does not list the table"
    finally:
        drop(cluster, made)
    cluster.show(f"select ({OWNERS}) = 1 or exists (table synapsedb.distributed_tables)", "t", 120)
    return "30 rows were written on the owners of their shards, and updated together by two-phase commit"


def primary(cluster: Cluster) -> int:
    """The number of the primary, from 1."""
    for node in range(len(cluster.nodes)):
        try:
            found = json.loads(cluster.ask(node, "/raft/status")[1])["state"]["primary"]
        except (OSError, KeyError, ValueError):
            continue
        if found:
            return int(found)
    raise AssertionError("no node knows a primary")


def kill_server(cluster: Cluster, node: int) -> Callable[[], None]:
    """Kills the PostgreSQL server of a node; what is answered brings it back, if nobody does."""
    container = f"synapsedb-postgres{node}"
    if cluster.in_containers:
        found = subprocess.run(["docker", "inspect", container], capture_output=True, check=False)
        if found.returncode == 0:
            subprocess.run(["docker", "kill", container], check=True, capture_output=True)

            def start() -> None:
                subprocess.run(["docker", "start", container], check=True, capture_output=True)

            return start
    program = ROOT / "bin" / "synapsedb"
    command = os.environ.get("SYNAPSEDB") or (str(program) if program.exists() else shutil.which("synapsedb"))
    if command:
        status = subprocess.run([command, "status", "-o", "json"], capture_output=True, text=True, check=False)
        if status.stdout:
            pid_file = Path(json.loads(status.stdout)["data"]) / f"node-{node}" / "pgdata" / "postmaster.pid"
            if pid_file.exists():
                os.kill(int(pid_file.read_text().split()[0]), signal.SIGKILL)
                return lambda: None
    raise Skipped("the servers of this cluster cannot be stopped from here")


def failover(cluster: Cluster) -> str:
    made = table(cluster, "failover", "id int primary key")
    old = primary(cluster)
    written: list[int] = []
    stop = threading.Event()
    longest = 0.0

    def write() -> None:
        nonlocal longest
        number, last, session = 0, time.monotonic(), Session(cluster.write)
        while not stop.is_set():
            number += 1
            try:
                session.run(f"insert into {made} values ({number})")
                written.append(number)
                longest = max(longest, time.monotonic() - last)
                last = time.monotonic()
            except SqlError:
                session.close()
                session = Session(cluster.write)
        session.close()

    writer = threading.Thread(target=write)
    writer.start()
    try:
        time.sleep(1)
        back = kill_server(cluster, old)
        time.sleep(5)
        back()
    finally:
        stop.set()
        writer.join()
    assert written and longest < 30, f"no write for {longest:.1f} s"
    # A write whose answer was lost may be there, too.
    unknown = ",".join(map(str, set(range(written[-1])) - set(written)))
    acknowledged = f"select count(*) from {made} where id <= {written[-1]} and id not in ({unknown})"
    cluster.show(acknowledged, str(len(written)), 90)
    drop(cluster, made)
    return (
        f"the server of node {old} was killed: {len(written)} acknowledged writes are on all nodes,"
        f" none for {longest:.1f} s"
    )


def conflicts(cluster: Cluster) -> str:
    made = table(cluster, "conflicts", "id int primary key, value text")
    with Session(cluster.nodes[0]) as session:
        session.run(f"insert into {made} select n, 'before' from generate_series(1, 20) n")
    cluster.show(f"select count(*) from {made}", "20")
    with Session(cluster.nodes[0]) as first, Session(cluster.nodes[1]) as second:
        for session, name in ((first, "first"), (second, "second")):
            session.run("begin")
            session.run(f"update {made} set value = '{name}'")
        first.send("commit")
        second.send("commit")
        first.answer()
        second.answer()
    deadline = time.monotonic() + 30
    everything = f"select string_agg(id || value, ',' order by id) from {made}"
    while True:
        seen = set()
        for url in cluster.nodes:
            with Session(url) as session:
                seen.add(session.value(everything))
        if len(seen) == 1 and "before" not in next(iter(seen)):
            break
        assert time.monotonic() < deadline, f"the nodes differ: {seen}"
    recorded = 0
    for url in cluster.nodes:
        with Session(url) as session:
            logged = session.value(f"select count(*) from synapsedb.conflict where table_name = '{made}'")
            recorded = max(recorded, int(logged))
    assert recorded, "no node has recorded a conflict"
    drop(cluster, made)
    return f"two nodes changed the same 20 rows at once: all nodes agree and have recorded {recorded} conflicts"


def backups(cluster: Cluster) -> str:
    def ask(node: int, path: str, method: str) -> dict[str, Any]:
        url = f"http://{cluster.host}:{cluster.http[node] + 3}{path}"
        with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=10) as answer:
            body: dict[str, Any] = json.load(answer)
            return body

    begun = ask(0, "/backup/create", "POST")
    deadline = time.monotonic() + 120
    while (status := ask(begun["node"] - 1, "/backup/status", "GET"))["running"]:
        assert time.monotonic() < deadline, f"the backup is not complete: {status}"
        time.sleep(0.1)
    assert status["last"] and status["last"]["id"] == begun["id"], f"the backup was not made: {status['failure']}"
    size = status["last"]["stored_bytes"] >> 10
    return f"backup {begun['id']} of node {begun['node']} is complete: {size} KiB"


def updates(cluster: Cluster) -> str:
    made = table(cluster, "updates", "id int primary key")
    with Session(cluster.write) as session:
        before = session.value("select now()")
    request = urllib.request.Request(f"http://{cluster.host}:{cluster.http[0]}/operations/update", method="POST")
    with urllib.request.urlopen(request, timeout=30) as response:
        route = f"/jobs/{json.load(response)['job']}"
    acknowledged, job, deadline = [], {"finished_at": None}, time.monotonic() + 600
    for number in itertools.count():
        if job["finished_at"]:
            break
        assert time.monotonic() < deadline, f"the update has not finished: {job}"
        # An agent without a supervisor, as in a container, closes its connections when it restarts.
        with suppress(SqlError), Session(cluster.write) as session:
            session.run(f"insert into {made} values ({number})")
            acknowledged.append(number)
        with suppress(OSError):
            job.update(json.loads(cluster.ask(0, route)[1]))
        time.sleep(0.2)
    assert job["state"] == "succeeded", f"the update failed: {job}"
    assert len(acknowledged) > number / 2, f"only {len(acknowledged)} of {number} writes succeeded"
    cluster.show(f"select pg_postmaster_start_time() > '{before}'", "t")
    cluster.show(f"select count(*) from {made} where id = any(array{acknowledged})", str(len(acknowledged)))
    drop(cluster, made)
    return f"all nodes restarted while {len(acknowledged)} of {number} writes committed, and none was lost"


def health(cluster: Cluster) -> str:
    count = len(cluster.nodes)
    for node in range(count):
        deadline = time.monotonic() + 60
        while (ready := cluster.ask(node, "/ready"))[0] != 200:
            assert time.monotonic() < deadline, f"node {node + 1} is not ready: {ready[1]}"
            time.sleep(0.2)
        assert json.loads(cluster.ask(node, "/health")[1])["node"] == node + 1
        status, metrics = cluster.ask(node, "/metrics")
        assert status == 200 and "synapsedb_postgres_ready 1" in metrics, f"node {node + 1} counts no server"
        deadline = time.monotonic() + 30
        while (alive := cluster.ask(node, "/gossip/members", 1)[1]).count('"alive"') < count:
            assert time.monotonic() < deadline, f"node {node + 1} sees not all members alive: {alive}"
            time.sleep(0.2)
    return f"{count} nodes are ready and see each other alive"


def deadlock_ring(cluster: Cluster, rows: str, size: int) -> None:
    """Builds a cycle through `size` nodes that no server can see by itself. Exactly one transaction must fail.

    On each node, a reader waits for the row of that node's writer. The writer's commit waits for its vote on the next
    node, where the reader has locked the same row.
    """
    column = f"select string_agg(value::text, ',' order by id) from {rows}"
    with Session(cluster.nodes[0]) as session:
        before = [int(value) for value in session.value(column).split(",")]
    with ExitStack() as stack:
        readers = [stack.enter_context(cluster.writer(node, "local")) for node in range(size)]
        writers = [stack.enter_context(cluster.writer(node, "all")) for node in range(size)]
        for node, reader in enumerate(readers):
            reader.run("begin")
            reader.run(f"select from {rows} where id = {(node - 1) % size} for update")
        for node, writer in enumerate(writers):
            writer.run("begin")
            writer.run(f"update {rows} set value = value + 1 where id = {node}")
        for node, reader in enumerate(readers):
            reader.send(f"select from {rows} where id = {node} for update")
            reader.send("rollback")
        for writer in writers:
            writer.send("commit")
        commits = [sqlstate(writer) for writer in writers]
        states = sorted(commits + [sqlstate(reader) for reader in readers])
    outcome = f"a deadlock across {size} nodes ended with {states}"
    assert set(states) <= {SUCCESS, "40001", "40P01"} and states.count("40P01") <= 1, outcome
    values = ",".join(str(value + (state == SUCCESS)) for value, state in zip(before, commits, strict=True))
    cluster.show(column, values)
    cluster.show(PREPARED, "0")
    if "40001" in commits:
        # A vote has timed out.
        raise InconclusiveError(outcome)
    assert states == [SUCCESS] * (2 * size - 1) + ["40P01"], outcome


def long_wait(cluster: Cluster, rows: str) -> None:
    """A commit whose vote waits for longer than the detector needs, but without a cycle, must succeed."""
    with cluster.writer(1, "local") as reader, cluster.writer(0, "all") as writer:
        reader.run("begin")
        reader.run(f"select from {rows} where id = 0 for update")
        writer.run("begin")
        writer.run(f"update {rows} set value = value + 1 where id = 0")
        writer.send("commit")
        time.sleep(2.5)
        reader.run("commit")
        writer.answer()


def deadlocks(cluster: Cluster) -> str:
    count = len(cluster.nodes)
    for size in range(2, count + 1):
        rows = table(cluster, "deadlocks", "id int primary key, value int")
        with Session(cluster.nodes[0]) as session:
            session.run(f"insert into {rows} select n, 0 from generate_series(0, {size - 1}) n")
        cluster.show(f"select count(*) from {rows}", str(size))
        repeat(deadlock_ring, cluster, rows, size)
        if size == count:
            repeat(long_wait, cluster, rows)
            cluster.show(PREPARED, "0")
        drop(cluster, rows)
    for path in ("/deadlock/graph", "/deadlock/stats"):
        status, body = cluster.ask(0, path, 2)
        assert status == 200 and isinstance(json.loads(body), dict), f"{path} returns {status}: {body[:200]}"
    return f"cycles across 2 to {count} nodes lost one transaction each, with 40P01; a long wait was left alone"


def performance(cluster: Cluster) -> str:
    made = table(cluster, "performance", "id bigserial primary key, worker int")
    seconds, counts = 3.0, [0] * 4
    errors: list[str] = []

    def work(worker: int) -> None:
        with Session(cluster.write) as writer, Session(cluster.read) as reader:
            end = time.monotonic() + seconds
            try:
                while time.monotonic() < end:
                    writer.run(f"insert into {made} (worker) values ({worker})")
                    reader.run("select 1")
                    counts[worker] += 1
            except SqlError as error:
                errors.append(str(error))

    threads = [threading.Thread(target=work, args=(worker,)) for worker in range(len(counts))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(counts) and not errors, f"a client could not work: {counts} {errors}"
    cluster.show(f"select count(*), count(distinct id) from {made}", f"{sum(counts)}|{sum(counts)}", 60)
    drop(cluster, made)
    return f"{sum(counts) / seconds:.0f} writes and as many reads a second from 4 psql, all rows on all nodes"


CHECKS: list[Callable[[Cluster], str]] = [
    replication, transactions, consensus, vectors, sharding, failover,
    conflicts, backups, updates, health, deadlocks, performance,
]  # fmt: skip


def main() -> int:
    names = [check.__name__ for check in CHECKS]
    parser = argparse.ArgumentParser(description="Checks a running cluster.", epilog=f"Checks: {', '.join(names)}")
    parser.add_argument("checks", nargs="*", metavar="NAME", help="only these checks")
    parser.add_argument("--host", default="localhost", help="where the ports are published [localhost]")
    parser.add_argument("--port-base", type=int, help="as given to ./start.sh --port-base")
    parser.add_argument("--nodes", type=int, default=3, help="how many nodes there are [3]")
    arguments = parser.parse_args()
    unknown = set(arguments.checks) - set(names)
    if unknown:
        parser.error(f"there is no check {', '.join(sorted(unknown))}; there are: {', '.join(names)}")
    cluster = Cluster(arguments)
    passed = failed = skipped = 0
    for check in CHECKS:
        name = check.__name__
        if arguments.checks and name not in arguments.checks:
            continue
        began = time.monotonic()
        try:
            said = check(cluster)
            result, passed = "PASS", passed + 1
        except Skipped as why:
            said, result, skipped = str(why), "SKIP", skipped + 1
        except (AssertionError, OSError, SqlError, ValueError, KeyError) as error:
            said, result, failed = f"{error}"[:500], "FAIL", failed + 1
        shown = f"({said})" if result == "SKIP" else f"{time.monotonic() - began:5.1f} s  {said}"
        print(f"{name:<13} {result} {shown}", flush=True)
    print(f"{passed} passed, {failed} failed, {skipped} skipped")
    return 1 if failed or not passed + skipped else 0


if __name__ == "__main__":
    sys.exit(main())
