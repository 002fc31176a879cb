# What people get wrong with the cluster in containers, and what they are told. Sourced by test-docker.sh, which defines
# `up`, `check` and `await`.
# shellcheck shell=bash

# Whether ./start.sh --docker, run by the command in front, ends with an error of these words and starts nothing.
refuses() {
    local words=$1 said
    shift
    ! said=$("$@" ./start.sh --docker 2>&1) || return 1
    grep -F "$words" <<<"$said" >/dev/null || {
        echo "$said"
        return 1
    }
    [ -z "$(docker ps -q --filter name='^synapsedb-')" ]
}

a_taken_port() {
    local holder status=0
    python3 -m http.server --bind 127.0.0.1 8404 >/dev/null 2>&1 &
    holder=$!
    await bash -c 'exec 3<>/dev/tcp/127.0.0.1/8404' 2>/dev/null
    refuses 'port 8404 is taken by another program' env || status=$?
    kill "$holder"
    return "$status"
}

# An old engine cannot be had beside a new one: this one says that it is old.
an_old_docker() {
    local folder status=0
    folder=$(mktemp -d)
    printf '#!/bin/sh\nif [ "$1" = version ]; then echo 19.03.13; else exec %s "$@"; fi\n' "$(command -v docker)" >"$folder/docker"
    chmod +x "$folder/docker"
    refuses 'Docker 20.10 or newer is needed, this is 19.03.13' env PATH="$folder:$PATH" || status=$?
    rm -r "$folder"
    return "$status"
}

little_memory() {
    local file status=0
    file=$(mktemp)
    echo 'MemTotal: 2048000 kB' >"$file"
    refuses 'this machine has 2000 MB' \
        unshare --mount sh -c 'mount --bind "$0" /proc/meminfo && exec "$@"' "$file" || status=$?
    rm "$file"
    return "$status"
}

# Runs a command in the container of a server instead of the server, with its volume.
in_volume() { docker-compose run --rm --no-deps --entrypoint bash postgres2 -c "$1" 2>&1; }

# A start that was cut off while initdb ran is made up for by the next one.
a_half_made_volume() {
    # shellcheck disable=SC2016
    in_volume 'initdb --pgdata="$PGDATA/.making" &
        while [ ! -e "$PGDATA/.making/PG_VERSION" ] && kill -0 $!; do sleep 0.01; done
        kill -9 $!; test ! -e "$PGDATA/PG_VERSION" -a -d "$PGDATA/.making"' >/dev/null && up
}

# Half of a copy is not taken for a new volume.
a_volume_with_half_a_copy() {
    # shellcheck disable=SC2016
    in_volume 'mkdir "$PGDATA/base"' >/dev/null && docker-compose up -d postgres2 cluster-init >/dev/null 2>&1 &&
        await says_no_data
}
says_no_data() {
    docker logs synapsedb-postgres2 2>&1 |
        grep 'the volume is not empty, but has no data of PostgreSQL (no PG_VERSION): base' >/dev/null
}

# The password of a cluster that is there, and another one that somebody names for it later.
a_wrong_password() {
    local said
    ! said=$(PGPASSWORD=wrong psql -h localhost -p 5002 -U synapsedb synapsedb -c 'select 1' 2>&1) &&
        grep 'password authentication failed for user "synapsedb"' <<<"$said" >/dev/null &&
        POSTGRES_PASSWORD=another up &&
        docker logs synapsedb-init 2>&1 | grep 'is not that of this cluster, which stays as it was' >/dev/null
}
