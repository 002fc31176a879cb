#!/usr/bin/env bash
# Builds the images of docker-compose.yml, runs the whole, and checks it as a reader of the deployment guide would:
#   scripts/test-docker.sh [PROGRAM]     the program to put into the images, which must run on Debian 13
#   scripts/test-docker.sh --possible    whether that can be done here, and if not, why
#   scripts/test-docker.sh --prepare     makes what the images have beside the program
#   scripts/test-docker.sh --update-from COMMIT OLD_PROGRAM PROGRAM     only the rolling update from an earlier release
# Needs Docker, docker-compose, debootstrap, root and the ports of the guide. The images are made from Debian's packages, nothing is
# pulled; so Grafana is replaced by a script that reads its password file, and its dashboards are checked by running their
# queries on Prometheus.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
failed=0

say() { printf '==> %s\n' "$*" >&2; }
die() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}
# Tells how one check went; the last lines count them, as cargo's do.
passed=0
result() {
    if [ "$1" = 0 ]; then passed=$((passed + 1)); else
        failed=$((failed + 1))
        say "failed: $2"
    fi
}
check() {
    local what=$1 status=0
    shift
    say "$what"
    "$@" || status=$?
    result "$status" "$what"
}

fourth=(-f docker-compose.yml -f docker-compose.node4.yml)
base=synapsedb-test-base
export BASE_IMAGE=$base BUILD_IMAGE=$base GRAFANA_IMAGE=synapsedb-test-grafana BINARY=bin/synapsedb
export COMPOSE_IGNORE_ORPHANS=yes
unset POSTGRES_PASSWORD POSTGRES_PASSWORD_FILE GRAFANA_PASSWORD_FILE SYNAPSEDB_MODE SYNAPSEDB_TLS

make_base() {
    docker image inspect "$base" >/dev/null 2>&1 && return
    local folder
    folder=$(mktemp -d)
    # Where this system is older than Debian 13, it has no script of that name.
    debootstrap --variant=minbase trixie "$folder/root" "$(scripts/mirror.sh debian)" /usr/share/debootstrap/scripts/sid \
        >"$folder/log" 2>&1 || { tail -n 20 "$folder/log" && return 1; }
    tar -C "$folder/root" -c . | docker import - "$base" >/dev/null
    rm -rf "$folder"
}

# Has the user and the entry point of Grafana's image.
make_grafana() {
    docker build -q -t "$GRAFANA_IMAGE" - >/dev/null <<DOCKERFILE
FROM $base
RUN printf '#!/bin/sh\\ncat "\$GF_SECURITY_ADMIN_PASSWORD__FILE"\\nexec sleep infinity\\n' >/run.sh && chmod +x /run.sh
USER 472
ENTRYPOINT ["/run.sh"]
DOCKERFILE
}

up() { docker-compose up -d >/dev/null 2>&1 && [ "$(docker wait synapsedb-init)" = 0 ]; }
down() { docker-compose "${fourth[@]}" down -v >/dev/null 2>&1; }
count() { PGPASSWORD=${PGPASSWORD:-synapsedb} psql -h localhost -p "$1" -U synapsedb synapsedb -Atc 'select count(*) from kept' 2>/dev/null; }
await() {
    local deadline=$((SECONDS + 300))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 0.5
    done
}
all_have() {
    local port
    for port in 5432 5433 5434 5001 5002; do [ "$(count "$port")" = "$1" ] || return 1; done
}

# Rows outlive what is done to containers.
survives() {
    local rows=$1
    shift
    "$@" >/dev/null 2>&1
    await all_have "$rows"
}

without_a_password() {
    SYNAPSEDB_MODE=production docker-compose up -d cluster-init >/dev/null 2>&1
    [ "$(docker wait synapsedb-init)" = 1 ] && docker logs synapsedb-init 2>&1 | grep 'there is no password' >/dev/null
}

image_tags() { docker-compose "${fourth[@]}" config | sed -n 's/^ *image: //p'; }
every_tag_is_built_once() { [ -n "$(image_tags)" ] && [ -z "$(image_tags | sort | uniq -d)" ]; }

# The first start of a new user: no image exists, and only a user of the host can read the password files.
starts_with_private_password_files() (
    secrets=$(mktemp -d)
    trap 'rm -r "$secrets"' EXIT
    echo 'from a file' >"$secrets/postgres"
    echo 'for Grafana' >"$secrets/grafana"
    chmod 0600 "$secrets"/* && chown 1234:1234 "$secrets"/* || return 1
    export SYNAPSEDB_MODE=production POSTGRES_PASSWORD_FILE=$secrets/postgres GRAFANA_PASSWORD_FILE=$secrets/grafana
    output=$(docker-compose up -d 2>&1) || { tail -n 20 <<<"$output" && return 1; }
    [ "$(docker wait synapsedb-init)" = 0 ] || { docker logs synapsedb-init; return 1; }
    await logs_in 'from a file' && await grafana_has_read 'for Grafana'
)
logs_in() { PGPASSWORD=$1 psql -h localhost -p 5002 -U synapsedb synapsedb -c 'select 1' >/dev/null 2>&1; }
grafana_has_read() { [ "$(docker logs synapsedb-grafana 2>&1)" = "$1" ]; }

# In production the password is asked for, and who changes something by HTTP needs the token.
in_production() {
    export SYNAPSEDB_MODE=production POSTGRES_PASSWORD="it's \$ecret ü"
    up || return 1
    local url='http://localhost:8080/replication/verify' json='Content-Type: application/json' token status
    ! PGPASSWORD=synapsedb psql -h localhost -p 5002 -U synapsedb synapsedb -c 'select 1' >/dev/null 2>&1 || return 1
    [ "$(PGPASSWORD=$POSTGRES_PASSWORD psql -h localhost -p 5002 -U synapsedb synapsedb -Atc 'select 1')" = 1 ] || return 1
    status=$(curl -s -o /dev/null -w '%{http_code}' -X POST -H "$json" -d '{"table": null}' "$url")
    [ "$status" = 401 ] || return 1
    token=$(docker exec synapsedb-manager1 cat /var/lib/synapsedb/node-1/secrets/http.token)
    status=$(curl -s -o /dev/null -w '%{http_code}' -X POST -H "$json" -H "Authorization: Bearer $token" -d '{"table": null}' "$url")
    [ "$status" = 202 ]
}

requires_tls() (
    export SYNAPSEDB_TLS=required PGPASSWORD=synapsedb
    ca=$(mktemp)
    trap 'rm "$ca"' EXIT
    up && docker exec synapsedb-manager1 cat /var/lib/synapsedb/node-1/tls/ca.crt >"$ca" || return 1
    for port in 5001 5002 5432 5433 5434; do
        login="host=localhost port=$port user=synapsedb"
        psql "$login sslmode=verify-full sslrootcert=$ca" -c 'table users' >/dev/null || return 1
        ! psql "$login sslmode=disable" -c '' 2>/dev/null || return 1
    done
    types="select distinct type from pg_hba_file_rules where type <> 'local'"
    [ "$(docker exec synapsedb-manager1 synapsedb psql --admin -Atc "$types")" = hostssl ] &&
        [ "$(curl -s -o /dev/null -w '%{http_code}' http://localhost:8080/status)" = 403 ] &&
        curl -fsS -o /dev/null --cacert "$ca" https://localhost:8080/status &&
        await docker exec synapsedb-manager1 ready.sh &&
        await docker exec synapsedb-manager1 synapsedb status >/dev/null &&
        await scrapes_all_agents
)
scrapes_all_agents() {
    curl -s http://localhost:9090/api/v1/query --data-urlencode 'query=sum(up{job="synapsedb"})' | grep '"3"' >/dev/null
}

monitoring() {
    # Any other selection than that of test.sh changes the features of the dependencies, and builds them again.
    cargo build --quiet --locked --profile test --workspace --test it --bin synapsedb-dev &&
        docker exec synapsedb-prometheus promtool check config /etc/synapsedb/prometheus.yml &&
        await "${CARGO_TARGET_DIR:-target}/debug/synapsedb-dev" monitoring --ask http://localhost:9090
}

# Says why the cluster cannot run here.
hindrance() {
    local port
    if [ "$(id -u)" -ne 0 ]; then echo 'it needs root' && return; fi
    if ! docker info >/dev/null 2>&1; then echo 'Docker does not answer' && return; fi
    if ! command -v docker-compose >/dev/null; then echo 'docker-compose is missing' && return; fi
    if ! command -v debootstrap >/dev/null; then echo 'debootstrap is missing' && return; fi
    if [ -n "$(docker ps -aq --filter name='^synapsedb-(postgres|manager|init|node)')" ]; then
        echo 'there are containers of a cluster, which this test would remove (docker-compose down -v)' && return
    fi
    for port in 5001 5002 5432 5433 5434 8080 8084 8088 8404 9090 3000; do
        if (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then echo "port $port is taken" && return; fi
    done
}

prepare() {
    make_base || die 'there is no base image'
    make_grafana || die 'could not build the replacement for Grafana'
    docker-compose build postgres1 haproxy prometheus
}

# Starts the cluster of an earlier commit. As in a user's checkout, the new files then replace the old ones.
update_from() {
    checkout=$(mktemp -d)/synapsedb
    trap '(cd "$checkout" && down); rm -r "${checkout%/*}"' EXIT
    mkdir -p "$checkout/docker/bin"
    git archive "$1" | tar -x -C "$checkout"
    strip -o "$checkout/docker/bin/synapsedb" "$2"
    (cd "$checkout" && prepare && docker-compose build grafana cluster-init cluster-manager{1,2,3} && up) >/dev/null ||
        die "the cluster of $1 did not start"
    git ls-files -z | tar -c --null -T - | tar -x -C "$checkout"
    strip -o "$checkout/docker/bin/synapsedb" "$3"
    cd "$checkout"
    docker-compose build >/dev/null
    python3 -B tests/integration/test_release_update.py compose
}

why=$(hindrance)
case ${1:-} in
--possible)
    [ -z "$why" ] || echo "$why"
    [ -z "$why" ]
    exit
    ;;
--prepare)
    prepare
    exit
    ;;
esac
[ -z "$why" ] || die "$why"
if [ "${1:-}" = --update-from ]; then
    update_from "${@:2}"
    exit
fi
trap down EXIT
mkdir -p docker/bin
program=${1:-bin/synapsedb}
strip -o docker/bin/synapsedb "$program"
say 'building the images'
prepare >/dev/null 2>&1 || die 'the images could not be built: scripts/test-docker.sh --prepare'
# Compose must build every image itself, with this program. The cached layers stay.
image_tags | xargs docker rmi --no-prune >/dev/null 2>&1 || true
check 'every image tag belongs to one service' every_tag_is_built_once
check 'docker-compose up builds the images and reads password files of mode 0600' starts_with_private_password_files
down
printf 'FROM synapsedb-postgres1\nENTRYPOINT []\n' | docker build -q -t postgres:15-alpine - >/dev/null 2>&1
# Alpine's tar does not mind that a file changes while it is read.
printf 'FROM %s\nRUN printf "#!/bin/sh\\n/bin/tar \\"\\$@\\" || [ \\$? = 1 ]\\n" >/usr/local/bin/tar && chmod +x /usr/local/bin/tar\n' \
    "$base" | docker build -q -t alpine - >/dev/null 2>&1

# The package is installed where there is PostgreSQL; then a cluster runs by the command of the unit.
the_package_runs() {
    local package
    package=$(DPKG_DEB_COMPRESSOR_TYPE=none scripts/package.sh "$program") || return 1
    docker run --rm --user root --entrypoint bash -v "$PWD/$package:/package.deb:ro" synapsedb-postgres1 -euc '
        # Only the first installation enables the unit.
        mkdir -p /run/systemd/system
        printf "#!/bin/sh\necho \$* >>/tmp/systemctl.log\n" >/usr/local/sbin/systemctl
        chmod +x /usr/local/sbin/systemctl
        dpkg -i /package.deb >/dev/null
        dpkg -i /package.deb >/dev/null
        test "$(grep -c "^enable synapsedb" /tmp/systemctl.log)" = 1
        rm -r /run/systemd/system /usr/local/sbin/systemctl
        test ! -e /var/lib/synapsedb/cluster.json
        POSTGRES_PASSWORD=word synapsedb init --host 127.0.0.1 >/dev/null
        command=$(sed -n "s/^ExecStart=//p" /lib/systemd/system/synapsedb.service)
        setpriv --reuid postgres --regid postgres --clear-groups $command 2>/dev/null &
        for _ in $(seq 120); do
            ! PGPASSWORD=word psql -h 127.0.0.1 -p 5002 -U synapsedb synapsedb -c "select 1" >/dev/null 2>&1 || exit 0
            sleep 0.5
        done
        exit 1'
}
check 'the Debian package runs a cluster' the_package_runs
# shellcheck source=scripts/docker-mistakes.sh
. scripts/docker-mistakes.sh
check 'a taken port is named' a_taken_port
check 'an old Docker is refused' an_old_docker
check 'a machine with little memory is refused' little_memory
check 'half of a copy is no new volume' a_volume_with_half_a_copy
down
check 'without a password nothing is made in production' without_a_password
down
check 'production asks for password and token' in_production
check 'a wrong password is told as such, also one that is named too late' a_wrong_password
down
unset SYNAPSEDB_MODE POSTGRES_PASSWORD
check 'SYNAPSEDB_TLS=required rejects unencrypted connections' requires_tls
down
check 'a cluster starts whose volume was half made' a_half_made_volume
check 'the commands of the deployment guide' python3 tests/integration/test_deployment_guide.py
is_healthy() { docker exec synapsedb-manager1 synapsedb status 2>&1 | grep -w HEALTHY >/dev/null; }
check 'the cluster is healthy after the restarts of the guide' await is_healthy
check 'rules and dashboards have data' monitoring
as_admin() { docker exec "synapsedb-manager$1" synapsedb psql "$1" --admin -Atc "$2"; }
has_role() { [ "$(as_admin 2 "select count(*) from pg_roles where rolname = 'shop'")" = 1 ]; }
administers() { as_admin 1 'create role shop login' && await has_role; }
check 'the administrator creates a role, which replicates' administers
psql "postgresql://synapsedb:synapsedb@localhost:5002/synapsedb" -qc 'create table kept as select generate_series(1, 1000) n'
check 'additional databases, large objects and password changes' python3 -B tests/integration/test_applications.py
check 'an import, and the web console' python3 -B tests/integration/test_import.py
kill_both() {
    # Docker may forget a command whose container ends under it.
    timeout 10 docker exec synapsedb-postgres2 bash -c 'kill -9 "$(head -n 1 "$PGDATA/postmaster.pid")"'
    timeout 10 docker exec synapsedb-manager1 bash -c 'kill -9 "$(cat /var/lib/synapsedb/node-1/agent.pid)"'
}
pause() { docker pause synapsedb-postgres3 && sleep 3 && docker unpause synapsedb-postgres3; }
down_and_up() { docker-compose down && up; }
check 'killed processes come back with their rows' survives 1000 kill_both
check 'a paused server goes on with its rows' survives 1000 pause
check 'down and up keep all rows' survives 1000 down_and_up
check 'a banking workload continues while one container stays down' python3 -B tests/integration/test_degraded.py compose
check 'operations survive kills and a node that is down' python3 -B tests/integration/test_operations.py compose
fourth_joins() {
    docker-compose "${fourth[@]}" up -d node4 >/dev/null 2>&1
    await has_joined
}
has_joined() { [ "$(count 5435)" = 1000 ] && is_healthy; }
check 'a fourth node joins' fourth_joins
echo "test result: $passed passed; $failed failed"
[ "$failed" = 0 ]
