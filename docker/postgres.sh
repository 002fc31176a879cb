#!/bin/bash
# Runs the PostgreSQL server of a container: made at the first start, with the password that cluster-init made for the agent.
set -euo pipefail

password=/run/synapsedb/agent.password
making=$PGDATA/.making

say() { printf '==> %s\n' "$*" >&2; }
die() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}

# Makes the data in a folder of its own and moves it up; PG_VERSION comes last, so that data is whole or not there.
make_data() {
    if [ ! -d "$making" ] && [ -n "$(find "$PGDATA" -mindepth 1 ! -name lost+found -print -quit)" ]; then
        die "the volume is not empty, but has no data of PostgreSQL (no PG_VERSION): $(ls -A "$PGDATA" | head -n 3 | xargs)
Nothing was changed. Put back a whole copy, or remove the volume: the node then needs a new cluster"
    fi
    say 'initializing the data directory'
    # What an interrupted start has left.
    find "$PGDATA" -mindepth 1 ! -name lost+found -delete
    initdb --pgdata="$making" --username=synapsedb_agent --pwfile="$password" --auth=scram-sha-256 --encoding=UTF8 \
        --locale=C.UTF-8 --data-checksums --no-instructions >/dev/null
    cat >>"$making/postgresql.conf" <<'CONF'

include_if_exists '/etc/synapsedb/pg_config.conf'
CONF
    cat >"$making/pg_hba.conf" <<'HBA'
# Who is in the container may be anybody; all others prove their password.
local all         all             trust
local replication all             trust
host  all         all all         scram-sha-256
host  replication synapsedb_agent all scram-sha-256
HBA
    mkdir "$making/log"
    find "$making" -mindepth 1 -maxdepth 1 ! -name PG_VERSION -exec mv -t "$PGDATA" {} +
    sync
    mv "$making/PG_VERSION" "$PGDATA/"
    rmdir "$making"
}

# The log goes to files of a week, and the newest can be followed under one name and in `docker logs`.
follow_log() {
    local link="$PGDATA/log/postgresql-*.log" newest=''
    tail -n 0 -F "$link" 2>/dev/null &
    while sleep 1; do
        newest=$(sed -n 's/^stderr log.//p' "$PGDATA/current_logfiles" 2>/dev/null) || continue
        if [ -n "$newest" ] && [ "$(readlink "$link")" != "$newest" ]; then ln -sfn "$newest" "$link"; fi
    done
}

until [ -s "$password" ]; do
    say 'waiting for cluster-init, which creates the passwords and certificates'
    sleep 2
done
if [ ! -f "$PGDATA/PG_VERSION" ]; then
    make_data
fi
version=$(cat "$PGDATA/PG_VERSION")
[ "$version" = 17 ] || die "the volume holds data of PostgreSQL $version, and this image has 17; nothing was changed.
Use an image with PostgreSQL $version, or dump the data and load it into a new cluster (docs/backup.md#logical-dumps)"
mkdir -p "$PGDATA/log"
# In a process that is no child of the server's.
(follow_log &)

# Replication rests on these: on the command line no file can change them.
exec postgres "$@" \
    -c listen_addresses='*' -c wal_level=logical -c track_commit_timestamp=on \
    -c password_encryption=scram-sha-256 -c logging_collector=on -c log_destination=stderr \
    -c log_directory=log -c log_filename='postgresql-%a.log' -c log_truncate_on_rotation=on \
    -c log_rotation_age=1d -c log_rotation_size=0
