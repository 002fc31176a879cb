#!/usr/bin/env python3
"""A rolling update from an earlier release under load, followed by a restore of that release's backup.

    test_release_update.py OLD NEW [PORT_BASE]    two binaries, under `synapsedb up`; no client may see an error
    test_release_update.py compose                the running containers; see scripts/test-docker.sh --update-from
"""

from __future__ import annotations

import filecmp
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bank import SCHEMA, WRONG_BALANCES, Bank, TimedSession, check_balances, query
from deployments import Local, read_pid
from test_operations import NODES, Cluster, compose_cluster, eventually, recreated_containers_lose_no_transaction


def install(binary, program):
    program.unlink(missing_ok=True)
    shutil.copy(binary, program)


def update_under_load(cluster, urls):
    """Runs transfers, a reading session and new logins until the cluster has raised its protocol level."""
    query(urls.write_url, SCHEMA)
    eventually(lambda: [cluster.sql(node, "table bank_ledger") for node in NODES])
    bank = Bank(urls.write_url)
    bank.start()
    try:
        command = [cluster.program, "update", "run", "--data", cluster.hosts[1][0]]
        with TimedSession(urls.read_url) as reader, subprocess.Popen(command) as update:
            while update.poll() is None:
                assert not reader.run(WRONG_BALANCES)
                check_balances(urls.write_url)
                time.sleep(0.2)
        assert update.returncode == 0
        eventually(lambda: cluster.command("config", "set", "work_mem=5MB"))
        before = bank.commits()

        def all_clients_commit():
            assert all(now > then + 5 for now, then in zip(bank.commits(), before, strict=True)), bank.last_error

        eventually(all_clients_commit)
    finally:
        bank.stop()
    assert not bank.errors, bank.errors
    eventually(lambda: bank.check_complete(urls.server_urls))
    print(f"{sum(bank.commits())} transfers, no error")


def check_update(cluster, update):
    cluster.await_healthy()
    cluster.sql(1, "create table operated (id bigserial primary key, label text)")
    cluster.insert(1, "a")
    cluster.expect("a")
    cluster.command("backup", "now", "--node", "1")
    cluster.command("backup", "point", "old")
    update()
    cluster.await_healthy()
    cluster.insert(3, "b")
    cluster.expect("ab")
    assert "EQUAL" in cluster.command("verify")
    cluster.command("restore", "old", "--yes")
    cluster.expect("a")


def under_supervisor(old, new, port_base="26000"):
    directory = Path(tempfile.mkdtemp(prefix="synapsedb-update-"))
    directory.chmod(0o755)
    print(f"The logs stay in {directory} if the test fails.")
    program, data = directory / "synapsedb", directory / "data"
    cluster = Cluster(str(program), [[str(data)]] * len(NODES), in_containers=False)

    def update():
        install(new, program)
        update_under_load(cluster, Local(str(program), data, int(port_base)))
        for node in NODES:
            agent = read_pid(data / f"node-{node}/agent.pid")
            assert filecmp.cmp(f"/proc/{agent}/exe", new), f"node {node} runs the old agent"

    install(old, program)
    try:
        cluster.command("up", "--detach", "--timeout", "300", "--port-base", port_base)
        check_update(cluster, update)
    finally:
        cluster.command("down")
    shutil.rmtree(directory)


def in_compose():
    cluster = compose_cluster()

    def update():
        recreated_containers_lose_no_transaction(cluster)
        # The steps of docs/docker.md that give the managers a shared backup store.
        for node in NODES:
            cluster.run(node, "cp", "-a", "/var/lib/synapsedb/backups/.", "/app/data/backups")
        eventually(lambda: cluster.command("config", "set", "backup.store", "/app/data/backups"))
        cluster.command("update", "run")

    check_update(cluster, update)


def main():
    if sys.argv[1:] == ["compose"]:
        in_compose()
    elif len(sys.argv) in (3, 4):
        under_supervisor(*sys.argv[1:])
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main()
