#!/usr/bin/env bash
# The only set-up command: finds or installs PostgreSQL, builds or downloads SynapseDB, and runs a cluster of three nodes.
[ -n "${BASH_VERSION:-}" ] || exec bash "$0" "$@"
set -euo pipefail

ROOT=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
YES=''
# shellcheck source=scripts/prepare.sh
. "$ROOT/scripts/prepare.sh"

# The measured CPU minutes of a first build at 2 GHz, and an estimate of the minutes that more cores cannot save.
readonly RELEASE_MINUTES=(42 6) QUICK_MINUTES=(19 3)
# The options of "synapsedb up" that have a value. A typing error must not wait for the build.
readonly UP_OPTIONS=' --bin-dir --host --nodes --port-base --priority --split-port --timeout --zone '

usage() {
    cat <<'TEXT'
Usage: ./start.sh [--quick | --release FILE|URL [--sha256 HEX]] [--yes] [--foreground] [options of "synapsedb up"]
       ./start.sh --docker [--release FILE|URL [--sha256 HEX]]

  --quick        build with little optimization, for a first look; a later ./start.sh moves the cluster
                 to the optimized build
  --release      use the binary of a release tarball, which needs no compiler
  --sha256       the checksum of the tarball; the default is its entry in the file SHA256SUMS next to it
  --yes          install missing packages without asking
  --foreground   stay, and stop the cluster on Ctrl-C
  --docker       run the cluster in containers, with HAProxy, Prometheus and Grafana (docs/docker.md);
                 the default on a host that has Docker but no Rust
  -h, --help     this text

Options of "synapsedb up" are passed on, such as --nodes 3, --data DIR, --port-base PORT,
--split-port PORT.
Afterwards: bin/synapsedb status | psql | logs | down
TEXT
}

# The binaries from which bin/synapsedb is copied.
OPTIMIZED=$(target_folder)/release/synapsedb
QUICK=$(target_folder)/debug/synapsedb
PREBUILT=$(target_folder)/prebuilt/synapsedb
# An unpacked release has no sources.
[ -f "$ROOT/Cargo.toml" ] || PREBUILT=$ROOT/bin/synapsedb

has_rust() { [ -f "$ROOT/Cargo.toml" ] && (prepare_rust) 2>/dev/null; }

# Prints the expected duration of a build of $1 CPU minutes that takes at least $2 minutes.
expected_duration() {
    local cores minutes
    cores=$(nproc)
    minutes=$(($1 / cores + 1))
    printf 'about %d minutes on %d core(s)' "$((minutes > $2 ? minutes : $2))" "$cores"
}

# Builds $OPTIMIZED or $QUICK.
build() {
    local options=(--release --package synapsedb)
    prepare_build
    if [ "$1" = "$QUICK" ]; then
        # There are no examples. The option selects the features of the tests' dependencies, so ./test.sh reuses this build.
        # As a result, the binary contains failpoints.
        options=(--workspace --bin synapsedb --examples)
        say "building without optimization; a first build takes $(expected_duration "${QUICK_MINUTES[@]}")"
    else
        say "building with optimization; a first build takes $(expected_duration "${RELEASE_MINUTES[@]}")"
        [ -x "$QUICK" ] || say "for a first look, ./start.sh --quick takes $(expected_duration "${QUICK_MINUTES[@]}")"
    fi
    (cd "$ROOT" && cargo build --locked "${options[@]}") || die 'the build failed; see the messages of cargo above'
    # Cargo leaves a binary as it is when the newer sources change nothing in it.
    touch "$1"
}

# Copies a binary to bin/synapsedb. A link would not do: the supervisor resolves it once, and restarts agents from its target.
install_binary() {
    local installed=$ROOT/bin/synapsedb
    if [ ! -L "$installed" ] && cmp -s "$1" "$installed"; then return; fi
    install -D -m 0755 "$1" "$installed.new"
    mv -f "$installed.new" "$installed"
}

# Installs PostgreSQL and bin/synapsedb, as the options of main specify.
prepare_binary() {
    local binary=$OPTIMIZED
    if [ -n "$release" ]; then
        "$ROOT/scripts/fetch-release.sh" "$release" "$PREBUILT" "$sha256"
        binary=$PREBUILT
    elif [ -z "$quick" ] && [ -x "$PREBUILT" ] && ! has_rust; then
        binary=$PREBUILT
    elif [ ! -f "$ROOT/Cargo.toml" ]; then
        die 'this directory has no sources to build; nothing was started. Omit --quick, or use --release.'
    elif [ -n "$quick" ]; then
        if is_stale "$OPTIMIZED"; then binary=$QUICK; else say 'the optimized build is up to date: using it'; fi
    fi
    if [ "$binary" = "$PREBUILT" ]; then
        # shellcheck disable=SC2119
        NO_COMPILER=yes prepare_postgres
    else
        # Rust is the one thing that is not installed for you: said before anything is changed.
        ! is_stale "$binary" || prepare_rust
        # shellcheck disable=SC2119
        prepare_postgres
        ! is_stale "$binary" || build "$binary"
    fi
    install_binary "$binary"
}

is_unoptimized() { [[ $(bin/synapsedb "$@" 2>/dev/null) == *'unoptimized build'* ]]; }

# Replaces the agents of a cluster that is running a quick build. The arguments select the cluster.
replace_quick_build() {
    if is_unoptimized version || ! is_unoptimized status "$@"; then return; fi
    say 'moving the running cluster to the optimized build, one node at a time'
    bin/synapsedb update run "$@" ||
        die 'could not move the cluster to the optimized build; its data is unchanged. Check bin/synapsedb status, and repeat this command.'
    ! is_unoptimized status "$@" ||
        say 'some agents still run an unoptimized binary from another directory or host: stop them, and start them with ./start.sh'
}

# What the containers would fail on later, and less plainly.
check_engine() {
    local version memory port
    version=$(docker version --format '{{.Server.Version}}')
    at_least "$version" 20.10 || die "Docker 20.10 or newer is needed, this is $version; nothing was started"
    memory=$(awk '/^MemTotal:/ { print int($2 / 1024) }' /proc/meminfo)
    [ "$memory" -ge 3500 ] || die "the containers need 4 GB of memory, this machine has $memory MB; nothing was started"
    # Those of containers that run already are ours.
    [ -z "$(docker ps -q --filter name=synapsedb-postgres1)" ] || return 0
    for port in 5001 5002 5432 5433 5434 8080 8084 8088 8404 9090 3000; do
        if (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then
            die "port $port is taken by another program (ss -ltnp sport = :$port); nothing was started.
Stop it, or change the port in docker-compose.yml. A cluster of ./start.sh is stopped by: bin/synapsedb down"
        fi
    done
}

# Starts the containers and waits until the cluster is ready.
start_containers() {
    local compose=(docker-compose) exit_code
    command -v docker >/dev/null || die 'Docker is needed for --docker: https://docs.docker.com/engine/install/'
    if docker compose version >/dev/null 2>&1; then compose=(docker compose); fi
    command -v "${compose[0]}" >/dev/null || die 'Docker Compose is needed to start the containers: apt-get install docker-compose'
    docker info >/dev/null 2>&1 || die 'could not connect to Docker; check that it is running and that this user may use it (docker info)'
    check_engine
    if [ -n "$release" ]; then
        # Compose would recreate all containers at the same time.
        [ -z "$(docker ps -q --filter name=synapsedb-manager)" ] ||
            die 'the cluster is running; nothing was changed. For a rolling update, see docs/docker.md#using-a-release'
        "$ROOT/scripts/fetch-release.sh" --no-run "$release" "$ROOT/docker/bin/synapsedb" "$sha256"
        export BINARY=bin/synapsedb RELEASE_TARBALL=''
    fi
    cd "$ROOT"
    "${compose[@]}" up -d ${release:+--build} || die 'the containers could not be started; see the messages above and docs/docker.md#troubleshooting'
    "${compose[@]}" logs -f --no-log-prefix cluster-init || true
    exit_code=$(docker wait synapsedb-init)
    [ "$exit_code" = 0 ] || exit 1
}

# A host that already has a binary may have a local cluster, which containers must not silently replace.
has_only_docker() {
    [ ! -x "$OPTIMIZED" ] && [ ! -x "$QUICK" ] && [ ! -x "$PREBUILT" ] && command -v docker >/dev/null && ! has_rust
}

# Prints the cluster directory $1 as a path that is valid in $ROOT.
data_directory() {
    local path=${1/#\~\//$HOME/}
    # Earlier versions created the cluster relative to $ROOT.
    if [[ $path != /* && $PWD != "$ROOT" ]] && [[ -e $path/cluster.json || ! -e $ROOT/$path/cluster.json ]]; then
        path=$PWD/$path
    fi
    printf %s "$path"
}

main() {
    local mode=(--detach) arguments=() data=() docker='' quick='' release='' sha256=''
    while [ $# -gt 0 ]; do
        case $1 in
        --release=* | --sha256=* | --data=*) set -- "${1%%=*}" "${1#*=}" "${@:2}" && continue ;;
        --release | --sha256 | --data)
            [[ ${2:---} != --* ]] || die "$1 needs a value; nothing was started"
            if [ "$1" = --data ]; then data=(--data "$(data_directory "$2")"); else printf -v "${1#--}" %s "$2"; fi
            shift
            ;;
        --quick) quick=yes ;;
        --yes | -y) YES=yes ;;
        --docker) docker=yes ;;
        --foreground) mode=() ;;
        --detach | -d) mode=(--detach) ;;
        --sample | --no-sample) arguments+=("$1") ;;
        -h | --help)
            usage
            exit 0
            ;;
        -*)
            [[ $UP_OPTIONS == *" ${1%%=*} "* ]] || die "unknown option \"${1%%=*}\"; nothing was started. See ./start.sh --help."
            arguments+=("$1")
            if [[ $1 != *=* ]]; then
                [[ ${2:---} != --* ]] || die "$1 needs a value; nothing was started"
                [[ $1 != --nodes || $2 != *[!0-9]* ]] || die '--nodes needs a number; nothing was started'
                if [[ $1 == --bin-dir && $2 != /* ]]; then arguments+=("$PWD/$2"); else arguments+=("$2"); fi
                shift
            fi
            ;;
        *) die "unexpected argument \"$1\"; nothing was started. See ./start.sh --help, or bin/synapsedb --help for a running cluster." ;;
        esac
        shift
    done
    [ -z "$quick" ] || [ -z "$release$docker" ] || die '--quick cannot be combined with --release or --docker; nothing was started'
    [ -z "$sha256" ] || [ -n "$release" ] || die '--sha256 requires --release; nothing was started'
    arguments+=("${data[@]}")
    if [ -z "$docker$quick$release" ] && has_only_docker; then
        say 'no suitable Rust compiler was found: using Docker'
        docker=yes
    fi
    if [ -n "$docker" ]; then
        if [ "${#arguments[@]}" -gt 0 ] || [ "${#mode[@]}" -eq 0 ]; then
            die "${arguments[0]:---foreground} does not apply to containers; nothing was started.
Edit docker-compose.yml instead, or run the cluster without Docker, which needs --release or Rust: $RUST_HINT"
        fi
        start_containers
        return
    fi
    prepare_binary
    cd "$ROOT"
    if [ "${#mode[@]}" -eq 0 ]; then
        replace_quick_build "${data[@]}"
        exec bin/synapsedb up "${arguments[@]}"
    fi
    # Only agents that respond report their build, so the cluster must be ready first.
    bin/synapsedb up "${mode[@]}" "${arguments[@]}"
    replace_quick_build "${data[@]}"
}

main "$@"
