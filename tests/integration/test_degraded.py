#!/usr/bin/env python3
"""A three-node cluster serves a banking workload at its public addresses while one process stays down.

    test_degraded.py compose                       # the running containers of docker-compose.yml
    test_degraded.py local PROGRAM DATA PORT_BASE  # a running cluster of `synapsedb up --port-base`

A server or an agent is stopped, killed or paused, on the primary or on another node. Each deployment runs half of the
twelve combinations by default, and together they run all twelve. Errors are retried for as long as the fault lasts;
wrong results are not.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from bank import SCHEMA, Bank, TimedSession, check_balances, query
from deployments import Compose, Local
from sql import SqlError

COMPOSE_FAULTS = [
    "server-stop-other",
    "server-kill-primary",
    "server-pause-primary",
    "agent-stop-primary",
    "agent-kill-other",
    "agent-pause-other",
]
LOCAL_FAULTS = [
    "server-stop-primary",
    "server-kill-other",
    "server-pause-other",
    "agent-stop-other",
    "agent-kill-primary",
    "agent-pause-primary",
]
ALL_FAULTS = COMPOSE_FAULTS + LOCAL_FAULTS

# Longer than failure detection, the lease, the probe row limit and HAProxy's health checks.
HOLD_SECONDS = 12
DEADLINE_SECONDS = 180
# Consecutive connections per endpoint: enough to reach every agent, also where the kernel picks one at random.
CONNECTIONS = 6

Result = TypeVar("Result")


class NotYet(Exception):
    """A condition that is still expected to become true."""


def require(condition: object, detail: object) -> None:
    if not condition:
        raise NotYet(detail)


def eventually(what: str, attempt: Callable[[], Result], backoff: float = 1) -> Result:
    deadline, pause = time.monotonic() + DEADLINE_SECONDS, 1.0
    while True:
        try:
            return attempt()
        except (NotYet, SqlError) as error:
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out waiting for {what}: {error}") from None
            print(f"  waiting for {what}: {str(error)[:200]}", flush=True)
            time.sleep(pause)
            pause *= backoff


class DegradedTest:
    """Injects faults into one cluster, one after another, under a continuous workload."""

    def __init__(self, cluster: Compose | Local) -> None:
        self.cluster = cluster
        self.bank = Bank(cluster.write_url)
        self.acknowledged: list[int] = []

    def run(self, faults: list[str]) -> None:
        eventually("all nodes to be ready", self.all_ready)
        for statement in SCHEMA.split(";"):
            eventually("the schema", lambda statement=statement: query(self.cluster.write_url, statement))
        self.bank.start()
        try:
            for fault in faults:
                self.survive(fault)
        finally:
            self.bank.stop()
        eventually("identical data on all nodes", self.converged)
        print(f"{sum(self.bank.commits())} transfers were acknowledged, and all nodes have them")

    def survive(self, fault: str) -> None:
        process, action, role = fault.split("-")
        primary = eventually("all nodes to be ready", self.all_ready)
        # Node 1 is the first that commands and HAProxy try.
        node = primary if role == "primary" else min({1, 2, 3} - {primary})
        print(f"{fault}: node {node}", flush=True)
        table = f"bank_{process}_{action}_{role}"
        started = time.monotonic()
        with self.cluster.fault(process, action, node):
            time.sleep(HOLD_SECONDS)
            eventually("status DEGRADED", lambda: self.degraded(node))
            self.serves_clients()
            eventually("DDL", lambda: self.create_table(table))
            eventually("the new table", lambda: self.has_table(self.cluster.read_url, table))
            eventually("a switchover", lambda: self.command("switchover"))
            eventually("a backup", lambda: self.command("backup", "now"))
            self.serves_clients()
            eventually("status DEGRADED", lambda: self.degraded(node))
        eventually("all nodes to be ready", self.all_ready)
        for url in self.cluster.server_urls:
            eventually("the new table", lambda url=url: self.has_table(url, table))
            eventually("a balance check", lambda url=url: check_balances(url))
        print(f"{fault}: passed in {time.monotonic() - started:.0f} s", flush=True)

    def serves_clients(self) -> None:
        before = self.bank.commits()
        # Few attempts, so that an agent that refuses its share of the connections cannot be missed by chance.
        eventually("new connections", self.new_connections, backoff=2)

        def every_client_commits() -> None:
            now = self.bank.commits()
            require(all(new > old for new, old in zip(now, before, strict=True)), self.bank.last_error)

        eventually("a commit by every client", every_client_commits)

    def new_connections(self) -> None:
        for _ in range(CONNECTIONS):
            check_balances(self.cluster.read_url)
            with TimedSession(self.cluster.write_url) as session:
                self.acknowledged.append(self.bank.transfer(session))

    def create_table(self, table: str) -> None:
        with TimedSession(self.cluster.write_url) as session:
            session.run(f"create table if not exists {table} (id int primary key)")
            session.run(f"alter table {table} add column if not exists note text")
            session.run(f"insert into {table} values (1, 'degraded') on conflict do nothing")

    def has_table(self, url: str, table: str) -> None:
        rows = query(url, f"select id, note from {table}")
        require(rows == ["1|degraded"], rows)

    def command(self, *arguments: str) -> None:
        done = self.cluster.synapsedb(*arguments)
        require(done.returncode == 0, done.stderr.strip())

    def status(self) -> dict[str, Any]:
        done = self.cluster.synapsedb("status", "-o", "json")
        require(done.stdout.startswith("{"), done.stdout + done.stderr)
        return json.loads(done.stdout)

    def all_ready(self) -> int:
        """Returns the primary once every node is ready and has caught up."""
        status = self.status()
        require(all(node["ready"] for node in status["nodes"]) and status["verdict"] != "down", status["reasons"])
        require(not any("lags by" in reason for reason in status["reasons"]), status["reasons"])
        return status["primary"]

    def degraded(self, failed: int) -> None:
        status = self.status()
        ready = [node for node in status["nodes"] if node["ready"]]
        require({node["id"] for node in ready} == {1, 2, 3} - {failed}, status["reasons"])
        require(status["verdict"] == "degraded", status["reasons"])
        require(any(f"node {failed}" in hint for hint in status["hints"]), status["hints"])
        # The downtime of the failed node is not replication lag.
        lags = [node["lag_ms"] for node in ready]
        require(all(lag is not None and lag < HOLD_SECONDS * 1000 for lag in lags), f"lag in ms: {lags}")

    def converged(self) -> None:
        acknowledged = set(self.acknowledged).union(*self.bank.acknowledged)
        ledgers = []
        for url in self.cluster.server_urls:
            check_balances(url)
            ledgers.append(query(url, "select * from bank_ledger order by id"))
            missing = acknowledged - {int(row.split("|")[0]) for row in ledgers[-1]}
            require(not missing, f"{url} lacks acknowledged transfers: {sorted(missing)}")
        require(all(ledger == ledgers[0] for ledger in ledgers), "the ledgers differ")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fault", action="append", choices=ALL_FAULTS, help="run only this fault (repeatable)")
    parser.add_argument("--all", action="store_true", help="run all twelve faults")
    deployments = parser.add_subparsers(dest="deployment", required=True)
    deployments.add_parser("compose")
    local = deployments.add_parser("local")
    local.add_argument("program")
    local.add_argument("data", type=Path)
    local.add_argument("port_base", type=int)
    arguments = parser.parse_args()
    if arguments.deployment == "compose":
        cluster, faults = Compose(), COMPOSE_FAULTS
    else:
        cluster, faults = Local(arguments.program, arguments.data, arguments.port_base), LOCAL_FAULTS
    DegradedTest(cluster).run(ALL_FAULTS if arguments.all else arguments.fault or faults)
    return 0


if __name__ == "__main__":
    sys.exit(main())
