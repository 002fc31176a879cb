#!/usr/bin/env bash
# Builds the release files for the architecture of this host: a tarball, a Debian package, a container image and SHA256SUMS.
set -euo pipefail
umask 022

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
YES=''
# shellcheck source=scripts/prepare.sh
. "$ROOT/scripts/prepare.sh"

usage() {
    cat <<'TEXT'
Usage: scripts/release.sh [--output DIR] [--binary FILE [--allow-unoptimized]] [--no-image]

  --output DIR         an empty or new directory for the files; the default is target/release-VERSION
  --binary FILE        package this binary instead of building one with the profile "dist"
  --allow-unoptimized  accept an unoptimized binary, for tests
  --no-image           omit the container image, which needs Docker

BASE_IMAGE selects another Debian 13 as the base of the image.
TEXT
}

# What the tarball contains in addition to the binary. Its start.sh and Compose files need no sources.
CONTENTS=(
    README.md LICENSE start.sh scripts/prepare.sh scripts/fetch-release.sh docs config monitoring packaging/synapsedb.service
    Dockerfile .dockerignore docker-compose.yml docker-compose.node4.yml docker charts
)

# Untracked files can be passwords or earlier releases, so a Git checkout contributes only its tracked files.
archive_contents() {
    if [ -e .git ]; then
        git ls-files -z -- "${CONTENTS[@]}" | tar -c --null --files-from -
    else
        tar -c --exclude=docker/bin "${CONTENTS[@]}"
    fi
}

binary='' output='' allow_unoptimized='' image=yes
while [ $# -gt 0 ]; do
    case $1 in
    --binary | --output)
        [ -n "${2:-}" ] || die "$1 needs a value"
        printf -v "${1#--}" %s "$(realpath -m -- "$2")"
        shift
        ;;
    --allow-unoptimized) allow_unoptimized=yes ;;
    --no-image) image='' ;;
    -h | --help) usage && exit ;;
    *) usage >&2 && exit 2 ;;
    esac
    shift
done

for tool in dpkg-deb strip objdump; do
    command -v "$tool" >/dev/null || die "$tool is missing; nothing was built. Install dpkg and binutils."
done
[ -z "$image" ] || docker info >/dev/null 2>&1 ||
    die 'could not connect to Docker; nothing was built. Start Docker, or use --no-image.'

cd "$ROOT"
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
architecture=$(dpkg --print-architecture)
output=${output:-$(realpath -m "$(target_folder)/release-$version")}
[ -z "$(ls -A "$output" 2>/dev/null)" ] || die "$output is not empty; nothing was built. Remove it, or use --output."
if [ -z "$binary" ]; then
    prepare_build
    cargo build --profile dist --locked --package synapsedb
    binary=$(target_folder)/dist/synapsedb
fi
reported=$("$binary" version) || die "could not run $binary; nothing was built"
[[ "$reported " == "synapsedb $version "* ]] || die "$binary reports \"$reported\" instead of version $version; nothing was built"
[[ -n $allow_unoptimized || $reported != *'unoptimized build'* ]] ||
    die "$binary is an unoptimized build; nothing was built. Omit --binary, or use --allow-unoptimized for a test."

temporary=$(mktemp -d)
trap 'rm -rf "$temporary"' EXIT
tree=$temporary/synapsedb-$version files=$temporary/files
mkdir -p "$tree/bin" "$files"

say 'building the tarball'
archive_contents | tar -x -C "$tree"
strip -o "$tree/bin/synapsedb" "$binary"
echo '!bin' >>"$tree/.dockerignore"
echo 'BINARY=../bin/synapsedb' >"$tree/.env"
chmod -R a+rX,go-w "$tree"
tar -c -C "$temporary" --sort=name --owner=0 --group=0 --numeric-owner "${tree##*/}" |
    gzip -n >"$files/synapsedb-$version-linux-$architecture.tar.gz"

say 'building the Debian package'
scripts/package.sh "$tree/bin/synapsedb" "$files" >/dev/null

if [ -n "$image" ]; then
    say "building the image synapsedb:$version"
    docker build --quiet --target node --tag "synapsedb:$version" --build-arg BINARY=../bin/synapsedb \
        ${BASE_IMAGE:+--build-arg "BASE_IMAGE=$BASE_IMAGE"} "$tree" >/dev/null
    docker save "synapsedb:$version" | gzip -n --fast >"$files/synapsedb-$version-image-$architecture.tar.gz"
fi

(cd "$files" && sha256sum synapsedb* >SHA256SUMS)
mkdir -p "$output"
mv "$files"/* "$output"
printf '%s\n' "$output"/*
