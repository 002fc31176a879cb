#!/bin/sh
# Stands in for initdb, and creates a server that is 32,768 transaction IDs away from wraparound.
set -eu
bin=$(dirname "$(readlink -f "${0%/*}/postgres")")
xid=4294934528

"$bin/initdb" --no-sync "$@"
while [ "$1" != --pgdata ]; do shift; done
data=$2
echo 'dynamic_shared_memory_type = mmap' >>"$data/postgresql.conf"

in_all_databases() {
    for database in template0 template1 postgres; do
        echo "$1" | "$bin/postgres" --single -F -c exit_on_error=on -D "$data" "$database"
    done
}

in_all_databases 'vacuum freeze'
"$bin/pg_resetwal" -x "$xid" -u "$xid" "$data"
rm "$data/pg_xact/0000"
head -c 262144 /dev/zero >"$data/pg_xact/0FFF"
# All rows are frozen, so this replaces the vacuums of the skipped four billion transactions.
in_all_databases "update pg_class set relfrozenxid = '$xid' where relfrozenxid <> '0'
update pg_database set datfrozenxid = '$xid'"
