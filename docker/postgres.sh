#!/bin/bash
# Initializes and supervises the PostgreSQL server of a container. The node's manager stops and starts the server through
# the directory that they share (server.sh).
set -euo pipefail
# shellcheck source=docker/tls.sh
. tls.sh

control=/run/synapsedb
password=$control/agent.password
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
follow_log &

# Replication requires these settings, and no file can override the command line.
options=(
    -c listen_addresses='*' -c wal_level=logical -c track_commit_timestamp=on
    -c password_encryption=scram-sha-256 -c logging_collector=on -c log_destination=stderr
    -c log_directory=log -c log_filename='postgresql-%a.log' -c log_truncate_on_rotation=on
    -c log_rotation_age=1d -c log_rotation_size=0
)
if tls_is_required; then
    hba=/var/run/postgresql/pg_hba.conf
    await_file "$server_certificate"
    maintain_server_tls "$hba" &
    await_file "$hba"
    options+=(-c ssl=on -c "ssl_cert_file=$server_certificate" -c "ssl_key_file=$server_certificate" -c "hba_file=$hba")
fi

# Runs the server until it exits or must stop. If it does not start, the settings of its last start are restored.
run_server() {
    local server has_started='' status=0 settings=$PGDATA/postgresql.auto.conf
    # This container runs no other server, but one of its processes might have the PID in a stale file.
    rm -f "$PGDATA/postmaster.pid" /var/run/postgresql/.s.PGSQL.*.lock
    cp "$settings" "$settings.tried"
    postgres "$@" "${options[@]}" &
    server=$!
    while kill -0 "$server" 2>/dev/null; do
        if [ -n "$is_exiting" ] || [ -e "$control/stop" ]; then
            kill -INT "$server" 2>/dev/null || true
            has_started=yes
        elif [ -z "$has_started" ] && grep -qs '^ready' "$PGDATA/postmaster.pid"; then
            mv "$settings.tried" "$settings.started"
            has_started=yes
        fi
        sleep 0.3
    done
    wait "$server" || status=$?
    if [ -z "$has_started" ] && [ -e "$settings.started" ] && ! cmp -s "$settings.started" "$settings"; then
        say 'the server did not start: reverting postgresql.auto.conf to its last successful start'
        cp "$settings.started" "$settings"
    elif [ "$status" -ne 0 ]; then
        exit "$status"
    fi
}

is_exiting=''
trap 'is_exiting=yes' INT TERM
while [ -z "$is_exiting" ]; do
    {
        flock 9
        [ -e "$control/stop" ] || run_server "$@"
    } 9<"$control"
    sleep 0.3
done
