#!/usr/bin/env python3
"""An import from a plain server into the Compose cluster, and the web console at its published port."""

import json
import subprocess
from urllib.request import urlopen

from bank import query
from test_applications import SERVERS, WRITE, url

SOURCE = "synapsedb-postgres3"
START = """
set -e
initdb --no-sync -A trust -U postgres /tmp/source
echo 'host all all samenet trust' >>/tmp/source/pg_hba.conf
pg_ctl -D /tmp/source -l /tmp/source/log -o "-p 5440 -c wal_level=logical -c listen_addresses=*" start
"""


def run(container, *command):
    subprocess.run(["docker", "exec", container, *command], check=True, timeout=600)


def on_source(sql):
    run(SOURCE, "psql", "-p", "5440", "-U", "postgres", "-d", "postgres", "-c", sql)


def a_database_is_imported():
    run(SOURCE, "bash", "-c", START)
    on_source("create table moved (id serial primary key); grant all on moved, moved_id_seq to public")
    on_source("insert into moved select from generate_series(1, 1000)")
    run("synapsedb-manager2", "synapsedb", "import", "--from", "postgresql://postgres@postgres3:5440/postgres")
    on_source("insert into moved default values")
    run("synapsedb-manager1", "synapsedb", "import", "cutover", "--yes")
    run(SOURCE, "pg_ctl", "-D", "/tmp/source", "stop")
    for port in SERVERS:
        assert query(url(port), "select count(*) from moved") == ["1001"]
    assert int(query(url(WRITE), "insert into moved default values returning id")[0]) > 1001


def the_console_reaches_all_nodes():
    with urlopen("http://localhost:8080/") as page, urlopen("http://localhost:8080/nodes/3/gossip/members") as members:
        assert b"console/main.js" in page.read()
        assert json.load(members)["node"] == 3


if __name__ == "__main__":
    a_database_is_imported()
    the_console_reaches_all_nodes()
