#!/usr/bin/env python3
"""Rolling update, reseed, restore test and restore on three nodes: each killed halfway, and each with a node down.

    test_operations.py compose
    test_operations.py hosts PROGRAM '[[DATA, PREFIX...], ...]'    PREFIX runs a command on the node's host
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bank import SCHEMA, Bank, query
from deployments import Compose, agent_fault

NODES = (1, 2, 3)
TIMEOUT_SECONDS = 400
# Waits for an activity of an unfinished task, and kills the worker and the agent.
KILL = """
cd "$1"
until [[ -e task.json && $(<task.json) =~ \\"activity\\":\\ \\"($2)[^$'\\n']*[[:space:]]*\\"outcome\\":\\ null ]]; do
    sleep 0.02
done
kill -9 "$(<task.pid)" "$(<agent.pid)"
"""


class Cluster:
    def __init__(self, program, hosts, in_containers):
        self.program, self.hosts, self.in_containers = program, dict(zip(NODES, hosts, strict=True)), in_containers

    def run(self, node, *command):
        return subprocess.run(
            [*self.hosts[node][1:], *command],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )

    def command(self, *arguments, on=2, status=0):
        done = self.run(on, "env", f"SYNAPSEDB_DATA={self.hosts[on][0]}", self.program, *arguments)
        assert done.returncode == status, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout.strip() if status == 0 else done.stderr

    def directory(self, node):
        return f"{self.hosts[node][0]}/node-{node}"

    def sql(self, node, statement):
        return self.command("psql", str(node), "-qAtc", statement, on=node)

    def expect(self, labels, nodes=NODES):
        def check():
            for node in nodes:
                seen = self.sql(node, "select string_agg(label, '' order by label) from operated")
                assert seen == labels, f"node {node} has {seen!r} instead of {labels!r}"

        eventually(check)

    def insert(self, node, label):
        self.sql(node, f"insert into operated (label) values ('{label}')")

    def await_healthy(self):
        eventually(lambda: self.command("status"))

    def killed(self, node, activity, *arguments):
        """Runs a command, and kills the worker and the agent of a node during an activity."""

        def starts():
            return self.run(node, "cat", f"{self.directory(node)}/task.log").stdout.count("starting a task")

        before = starts()
        with ThreadPoolExecutor() as pool:
            limit = str(TIMEOUT_SECONDS - 10)
            pool.submit(self.run, node, "timeout", limit, "bash", "-c", KILL, "-", self.directory(node), activity)
            output = self.command(*arguments)
        assert starts() >= before + 2, f"the task of node {node} was not interrupted"
        self.await_healthy()
        return output

    @contextlib.contextmanager
    def down(self, node):
        with contextlib.ExitStack() as faults:
            if self.in_containers:
                faults.enter_context(Compose().fault("agent", "stop", node))
                faults.enter_context(Compose().fault("server", "stop", node))
            else:
                faults.enter_context(agent_fault(Path(self.directory(node)), "stop"))
            eventually(lambda: self.command("status", status=3))
            eventually(lambda: self.command("psql", "--write", "-c", "delete from operated where false"))
            yield


def compose_cluster():
    hosts = [["/var/lib/synapsedb", "docker", "exec", f"synapsedb-manager{node}"] for node in NODES]
    return Cluster("synapsedb", hosts, in_containers=True)


def eventually(check):
    deadline = time.monotonic() + TIMEOUT_SECONDS / 2
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


def back_up(cluster, point):
    """A restored cluster may still be taking its first backup."""
    eventually(lambda: cluster.command("backup", "now", "--node", "3"))
    eventually(lambda: cluster.command("backup", "point", point))


def killed_halfway(cluster):
    before = cluster.sql(2, "select now()")
    output = cluster.killed(3, "Restarting|Waiting for node 3", "update", "run")
    assert output.count("was restarted") == len(NODES), output
    for node in NODES:
        assert cluster.sql(node, f"select pg_postmaster_start_time() > '{before}'") == "t"
    assert "drained" not in cluster.command("node", "ls")

    assert "Node 3 is active" in cluster.killed(3, "Copying|Replaying", "node", "reseed", "3", "--yes")
    cluster.insert(3, "b")
    cluster.expect("ab")

    back_up(cluster, "two")
    assert "has the same rows" in cluster.killed(3, "Fetching|Replaying|Checking", "backup", "drill")

    cluster.insert(1, "x")
    cluster.expect("abx")
    assert "All nodes have been restored" in cluster.killed(1, "Stopping|Replacing", "restore", "two", "--yes")
    cluster.insert(1, "c")
    cluster.expect("abc")


def with_a_node_down(cluster):
    back_up(cluster, "three")
    cluster.insert(1, "y")
    cluster.expect("abcy")
    with cluster.down(1):
        assert "node 1 does not respond" in cluster.command("update", "run", status=1)
        refusal = cluster.command("node", "reseed", "3", "--yes", "--timeout", "2", status=1)
        assert "while another member is down" in refusal, refusal
        assert "index is intact" in cluster.command("backup", "drill")
        assert "Node 1 is down" in cluster.command("restore", "three", "--yes")
        cluster.command("psql", "--write", "-c", "insert into operated (label) values ('d')")
        cluster.expect("abcd", (2, 3))
    cluster.expect("abcd")
    cluster.await_healthy()

    # With the identity of an earlier incarnation, the agent exits at every start.
    outdate = """cd "$1"; sed -i 's/"incarnation": [0-9]*/"incarnation": 1/' identity.json; kill -9 "$(<agent.pid)" """
    cluster.run(1, "bash", "-c", outdate, "-", cluster.directory(1))
    eventually(lambda: cluster.command("status", status=3))
    assert "Node 1 is active" in cluster.command("node", "reseed", "1", "--yes")
    cluster.insert(1, "e")
    cluster.expect("abcde")
    cluster.await_healthy()


def recreated_containers_lose_no_transaction(cluster):
    def containers():
        names = [f"synapsedb-{service}{node}" for service in ("manager", "postgres") for node in NODES]
        return set(subprocess.check_output(["docker", "container", "inspect", "-f", "{{.Id}}", *names]).split())

    query(Compose.write_url, SCHEMA)
    before, bank = containers(), Bank(Compose.write_url)
    bank.start()
    try:
        subprocess.run([Path(__file__).parents[2] / "docker/update.sh", "--no-build"], check=True)
    finally:
        bank.stop()
    assert not before & containers()
    eventually(lambda: bank.check_complete(Compose.server_urls))
    print(f"{sum(bank.commits())} transfers, {len(bank.errors)} reconnections")
    cluster.await_healthy()


def main():
    if sys.argv[1:] == ["compose"]:
        cluster = compose_cluster()
    else:
        cluster = Cluster(sys.argv[2], json.loads(sys.argv[3]), in_containers=False)
    cluster.await_healthy()
    cluster.sql(1, "drop table if exists operated; create table operated (id bigserial primary key, label text)")
    cluster.insert(1, "a")
    cluster.expect("a")
    if cluster.in_containers:
        recreated_containers_lose_no_transaction(cluster)
    killed_halfway(cluster)
    with_a_node_down(cluster)
    assert "EQUAL" in cluster.command("verify", "operated")
    for node in NODES:
        places = [cluster.directory(node), *["/var/lib/postgresql/data"] * cluster.in_containers]
        debris = cluster.run(node, "find", *places, "-maxdepth", "1", "-name", "*staging").stdout
        assert not debris, debris


if __name__ == "__main__":
    main()
