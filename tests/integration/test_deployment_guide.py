#!/usr/bin/env python3
"""Every command of the deployment guide, and what it answers.

    python tests/integration/test_deployment_guide.py            # containers that run (docker-compose up -d)
    python tests/integration/test_deployment_guide.py --local    # a cluster of ./start.sh: what needs no Docker

The commands stand as in the guide. What would go on for ever is ended after some seconds, and what the guide lets run for a
minute runs shorter: `shorter` says how.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
URL = "postgresql://synapsedb:synapsedb@localhost"
LATEST_ID = "$(curl -s http://localhost:8083/backup/list | grep -oE '[0-9]{8}T[0-9]{6}Z-[0-9]+' | head -n 1)"


@dataclass(frozen=True)
class Command:
    """A command of the guide."""

    text: str
    expected: str
    """A regular expression that its output must match."""
    typed: str = ""
    """What is typed into it."""
    shorter: tuple[str, str] = ("", "")
    """A part of the command, and what stands there in this test."""
    status: int = 0
    """Its exit code. One that is ended by us has none."""
    goes_on: bool = False


def sql(*statements: str) -> str:
    return "\n".join(statements) + "\n"


ROWS = r"\(\d+ rows?\)"
INSERT_ORDER = """INSERT INTO orders (user_id, product_name, amount)
SELECT id, 'Test Product', 99.99 FROM users WHERE username = 'txn_user';"""
SIMILARITY = """SELECT title,
       (SELECT SUM((a.value::float) * (b.value::float))
        FROM jsonb_array_elements(embedding_json) WITH ORDINALITY a(value, idx)
        JOIN jsonb_array_elements('[0.15, 0.25, 0.35, 0.45]'::jsonb) WITH ORDINALITY b(value, idx)
        ON a.idx = b.idx) as similarity
FROM documents
ORDER BY similarity DESC;"""

# Works with both ways to run a cluster.
EVERYWHERE = [
    Command(
        f'psql "{URL}:5001/synapsedb"',
        "INSERT 0 1",
        sql("INSERT INTO users (username, email) VALUES ('test_user', 'test@example.com');", r"\q"),
    ),
    *(Command(f'psql "{URL}:{port}/synapsedb" -c "SELECT * FROM users;"', r"test@example\.com") for port in (5432, 5433, 5434)),
    Command("curl http://localhost:8080/raft/status", '"leader":[123]'),
    Command("curl http://localhost:8084/raft/status", '"leader":[123]'),
    Command("curl http://localhost:8088/raft/status", '"leader":[123]'),
    Command("curl http://localhost:8081/gossip/members", '"alive"'),
    Command("curl http://localhost:8082/deadlock/graph", '"waits":'),
    Command("curl http://localhost:8082/deadlock/stats", '"detector":[123]'),
    Command("curl http://localhost:8083/backup/status", '"store":"/'),
    Command("curl http://localhost:8404/stats", "(?i)manager3|node3"),
    Command(
        f'psql "{URL}:5002/synapsedb"',
        rf"(?s)user_node1.*user_node1.*user_node2.*{ROWS}",
        sql(
            f"\\c {URL}:5432/synapsedb",
            "INSERT INTO users (username, email) VALUES ('user_node1', 'user1@test.com');",
            "select pg_sleep(0.5);",
            f"\\c {URL}:5433/synapsedb",
            "SELECT * FROM users WHERE username = 'user_node1';",
            "INSERT INTO users (username, email) VALUES ('user_node2', 'user2@test.com');",
            "select pg_sleep(0.5);",
            f"\\c {URL}:5434/synapsedb",
            "SELECT * FROM users;",
        ),
    ),
    Command(
        f'psql "{URL}:5002/synapsedb"',
        r"(?s)Doc 3 .*Doc 2 .*Doc 1 .*\(3 rows\)",
        sql(
            "DROP TABLE IF EXISTS documents;",
            "CREATE TABLE documents (id SERIAL PRIMARY KEY, title TEXT, content TEXT, embedding_json JSONB);",
            "INSERT INTO documents (title, content, embedding_json) VALUES ('Doc 1', 'AI content', '[0.1, 0.2, 0.3, 0.4]'),",
            "('Doc 2', 'ML content', '[0.2, 0.3, 0.4, 0.5]'), ('Doc 3', 'Other content', '[0.9, 0.8, 0.7, 0.6]');",
            SIMILARITY,
        ),
    ),
    Command(
        f'psql "{URL}:5002/synapsedb"',
        r"txn_user\s*\|\s*Test Product",
        sql(
            "BEGIN;",
            "INSERT INTO users (username, email) VALUES ('txn_user', 'txn@test.com');",
            INSERT_ORDER,
            "COMMIT;",
            "select pg_sleep(0.5);",
            f"\\c {URL}:5433/synapsedb",
            "SELECT u.username, o.product_name FROM users u JOIN orders o ON u.id = o.user_id WHERE u.username = 'txn_user';",
        ),
    ),
    Command("curl -X POST http://localhost:8083/backup/create", r'"id":"\d{8}T\d{6}Z-\d"'),
    Command("curl http://localhost:8083/backup/list", r'"backups":\[\{'),
    Command(f'psql "{URL}:5002/synapsedb" -c "DELETE FROM orders"', "DELETE [1-9]"),
    Command("curl -X POST http://localhost:8083/backup/restore/BACKUP_ID", '"job":', shorter=("BACKUP_ID", LATEST_ID)),
    Command(
        """until curl -s http://localhost:8080/jobs | grep -E '"kind":"restore"[^}]*"finished_at":"'; do sleep 1; done""",
        '"kind":"restore"[^}]*"state":"succeeded"',
    ),
    Command(f'psql "{URL}:5002/synapsedb" -c "TABLE orders"', "Test Product"),
    Command("netstat -tulpn | grep :5432", r":5432\s"),
    Command(
        "python tests/integration/test_full_system.py",
        "12 passed, 0 failed, 0 skipped",
    ),
]

SUBSCRIPTION = 'docker exec synapsedb-postgres1 psql -U synapsedb -d synapsedb -c "SELECT {} FROM pglogical.subscription;"'

# Needs the containers. The last ones stop and start them.
CONTAINERS = [
    Command("docker-compose logs -f cluster-init", "Cluster initialization successful!"),
    Command("docker-compose ps", r"(?s)synapsedb-haproxy.*Up.*synapsedb-postgres3"),
    Command("curl http://localhost:9090", "(?i)/graph|prometheus"),
    Command("docker exec synapsedb-postgres1 pgbench -i -s 10 synapsedb", "done in", shorter=("-s 10", "-s 1")),
    Command(
        "docker run --rm --network synapsedb.com_synapsedb_network postgres:15-alpine "
        "pgbench -h haproxy -p 5001 -U synapsedb -d synapsedb -c 10 -j 4 -T 60 -S",
        r"(?s)number of failed transactions: 0 .*tps = ",
        shorter=("-T 60", "-T 3"),
    ),
    Command("docker-compose logs -f --tail=50", "synapsedb-manager1|cluster-manager1", goes_on=True),
    Command("docker-compose logs -f cluster-manager1", "agent starting", goes_on=True),
    Command("docker-compose logs -f postgres1", "database system is ready", goes_on=True),
    Command("docker exec synapsedb-postgres1 tail -f /var/lib/postgresql/data/log/postgresql-*.log", "synapsedb", goes_on=True),
    Command(SUBSCRIPTION.format("subscription_name, status, worker_count"), r"node_2\s*\|\s*replicating\s*\|\s*1"),
    Command(SUBSCRIPTION.format("*"), r"\(2 rows\)"),
    Command("docker stats", "synapsedb-postgres1", goes_on=True),
    Command("docker exec -it synapsedb-manager1 /bin/bash", "HEALTHY", "synapsedb status\n", shorter=("-it", "-i")),
    Command("docker exec synapsedb-postgres1 ping postgres2", r"64 bytes from .*postgres2", goes_on=True),
    Command("docker-compose restart cluster-manager1", ""),
    Command("docker-compose up -d --scale prometheus=1", "", shorter=("--scale prometheus=1", "--scale prometheus=1 prometheus")),
    Command("docker-compose up -d --force-recreate cluster-manager1", ""),
    Command("docker-compose restart cluster-init", ""),
    Command(
        "docker run --rm -v synapsedb.com_postgres1_data:/data -v $(pwd)/backup:/backup "
        "alpine tar czf /backup/postgres1_backup.tar.gz -C /data .",
        "",
        shorter=("$(pwd)/backup", "/tmp/synapsedb-backup"),
    ),
]


PATIENCE = 60.0
"""Seconds in which a right answer must come: rows need a moment to reach the other nodes, and containers to start."""


def try_again(command: Command) -> str | None:
    """Runs a command, as a reader would who gives it another try: why its answer is wrong, if it stays so."""
    end = time.monotonic() + PATIENCE
    while (why := run(command)) and time.monotonic() < end:
        time.sleep(1)
    return why


def run(command: Command) -> str | None:
    """Runs a command once: why its answer is wrong, if it is."""
    text = command.text.replace(*command.shorter) if command.shorter[0] else command.text
    # Debian calls it python3 only.
    if not shutil.which("python"):
        text = text.replace("python ", "python3 ")
    # Its answer goes on for so long until we have seen enough.
    # A busy machine takes seconds to begin with it.
    seconds = "12" if command.goes_on else "1200" if "test_full_system" in text else "300"
    done = subprocess.run(
        ["timeout", "--signal=INT", "--kill-after=5", seconds, "bash", "-c", text],
        input=command.typed,
        capture_output=True,
        text=True,
        cwd=ROOT,
        check=False,
    )
    said = done.stdout + done.stderr
    if not command.goes_on and done.returncode != command.status:
        return f"it ended with {done.returncode}: {said[-1500:]}"
    if not re.search(command.expected, said):
        return f"its output has no {command.expected!r}: {said[-1500:]}"
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description="Runs every command of the deployment guide.")
    parser.add_argument("--local", action="store_true", help="a cluster of ./start.sh: leaves out what needs Docker")
    arguments = parser.parse_args()
    failed = 0
    commands = EVERYWHERE if arguments.local else CONTAINERS[:2] + EVERYWHERE + CONTAINERS[2:]
    for command in commands:
        why = try_again(command)
        failed += why is not None
        print(f"{'FAIL' if why else 'ok  '} {command.text}{f' — {why}' if why else ''}", flush=True)
    print(f"{len(commands) - failed} commands work, {failed} do not")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
