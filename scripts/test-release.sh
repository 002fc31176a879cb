#!/usr/bin/env bash
# Builds the release files, and installs them in containers that have PostgreSQL but no compiler:
#   scripts/test-release.sh [PROGRAM]     the program to release, which must run on Debian 13
# Needs Docker, docker-compose and root. The base image is that of scripts/test-docker.sh, unless BASE_IMAGE is set.
set -Eeuo pipefail
trap 'printf "error: line %s failed: %s\n" "$LINENO" "$BASH_COMMAND" >&2' ERR

cd "$(dirname "${BASH_SOURCE[0]}")/.."
say() { printf '==> %s\n' "$*" >&2; }

readonly HOST=synapsedb-test-release
program=${1:-bin/synapsedb}
if [ -z "${BASE_IMAGE:-}" ]; then
    export BASE_IMAGE=synapsedb-test-base
    docker image inspect "$BASE_IMAGE" >/dev/null 2>&1 || scripts/test-docker.sh --prepare >/dev/null
fi
temporary=$(mktemp -d)
files=$temporary/files
servers=() images=("$HOST" "$HOST-server" "$HOST-manager")
clean_up() {
    [ "${#servers[@]}" -eq 0 ] || kill "${servers[@]}" 2>/dev/null || true
    docker rm -f "$HOST" >/dev/null 2>&1 || true
    docker rmi --no-prune "${images[@]}" >/dev/null 2>&1 || true
    rm -rf "$temporary"
}
trap clean_up EXIT

# Serves the release files on the loopback interface of the command in front, and sets `url`.
serve() {
    local log=$temporary/server-${#servers[@]}.log port=''
    : >"$log"
    "$@" python3 -u -m http.server --bind 127.0.0.1 --directory "$files" 0 >>"$log" 2>&1 &
    servers+=($!)
    while [ -z "$port" ]; do
        kill -0 $! || { cat "$log" >&2 && return 1; }
        sleep 0.1
        port=$(sed -n 's/^Serving HTTP on .* port \([0-9]*\) .*/\1/p' "$log")
    done
    url=http://127.0.0.1:$port/${tarball##*/}
}

on_host() { docker exec --workdir /opt "$HOST" bash -euo pipefail -c "$1"; }
await_healthy() { on_host "for _ in {1..240}; do ! $1 status >/dev/null || exit 0; sleep 0.5; done; $1 status"; }
build_binary_stage() { docker build --quiet --force-rm --network host --target binary --build-arg "BASE_IMAGE=$BASE_IMAGE" "$@" . 2>&1; }

say 'release: the files match their checksums'
DPKG_DEB_COMPRESSOR_TYPE=none scripts/release.sh --binary "$program" --allow-unoptimized --output "$files" >/dev/null
[ "$(cd "$files" && sha256sum --check SHA256SUMS | grep -c ': OK$')" = 3 ]
tarball=$(echo "$files"/*-linux-*.tar.gz)
version=$("$program" version)
image=synapsedb:$(cut -d ' ' -f 2 <<<"$version")
# It might contain an unoptimized binary, and must not be mistaken for a release.
images+=("$image")

say 'release: the image loads, and has the old names of time zones'
docker rmi --no-prune "$image" >/dev/null
docker load --quiet --input "$files"/*-image-*.tar.gz >/dev/null
[ "$(docker run --rm --entrypoint synapsedb "$image" version)" = "$version" ]
docker run --rm --entrypoint test "$image" -f /usr/share/zoneinfo/Asia/Calcutta

say 'release: start.sh of a checkout starts a cluster from a URL'
docker build --quiet --target server --tag "$HOST-server" --build-arg "BASE_IMAGE=$BASE_IMAGE" . >/dev/null
printf 'FROM %s\nRUN apt-get update && apt-get install -y --no-install-recommends curl\n' "$HOST-server" |
    docker build --quiet --tag "$HOST" - >/dev/null
docker run --detach --init --name "$HOST" --network none --volume "$files:/files:ro" "$HOST" sleep infinity >/dev/null
tar -c Cargo.toml Cargo.lock start.sh scripts | docker exec --interactive "$HOST" tar -x -C /opt
on_host 'mkdir crates; ! command -v cargo cc'
serve nsenter --net --target "$(docker inspect --format '{{.State.Pid}}' "$HOST")"
started=$SECONDS
on_host "./start.sh --release $url"
await_healthy bin/synapsedb
say "release: healthy after $((SECONDS - started)) seconds"
on_host "PGTZ=Asia/Calcutta bin/synapsedb psql -qc 'create table kept as select 42 as answer' && bin/synapsedb down"

say 'release: start.sh of the tarball restarts that cluster'
on_host "tar -xf /files/${tarball##*/} && synapsedb-*/start.sh"
[ "$(on_host "synapsedb-*/bin/synapsedb psql -Atc 'table kept'")" = 42 ]
on_host 'bin/synapsedb down'

say 'release: the Dockerfile verifies a URL'
serve env
build_binary_stage --build-arg "RELEASE_TARBALL=$url"
if output=$(build_binary_stage --build-arg "RELEASE_TARBALL=$url" --build-arg "RELEASE_SHA256=$(printf '%064d' 0)") ||
    [[ $output != *'checksum mismatch'* ]]; then
    say "the build did not reject a wrong checksum: $output"
    exit 1
fi

say 'release: Compose builds from a file, and in the unpacked tarball'
tar -x -C "$temporary" -f "$tarball"
cd "$temporary"/synapsedb-*/
unset BINARY BUILD_IMAGE
# The tag of the cluster's own image stays as it is.
sed -i "s/image: synapsedb-manager1$/image: $HOST-manager/" docker-compose.yml
docker-compose build --quiet cluster-manager1
[ "$(docker run --rm --entrypoint synapsedb "$HOST-manager" version)" = "$version" ]
rm -r bin .env
cp "$tarball" "$files/SHA256SUMS" docker
RELEASE_TARBALL=${tarball##*/} docker-compose build --quiet cluster-manager1
[ "$(docker run --rm --entrypoint synapsedb "$HOST-manager" version)" = "$version" ]
say 'release: all checks passed'
