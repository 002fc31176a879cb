#!/usr/bin/env bash
# Verifies a release tarball, and extracts its binary:
#   scripts/fetch-release.sh [--no-run] FILE|URL DESTINATION [SHA256]
# Without SHA256, the checksum comes from the file SHA256SUMS in the tarball's directory. DESTINATION is replaced only if
# the checksum matches and, except with --no-run, the binary runs on this host.
set -euo pipefail

# Omits the credentials of URLs.
die() {
    printf 'error: %s\n' "$*" | sed -E 's|://[^/"]*@|://|g' >&2
    exit 1
}

must_run=yes
if [ "${1:-}" = --no-run ]; then must_run='' && shift; fi
[ $# -eq 2 ] || [ $# -eq 3 ] || die 'usage: scripts/fetch-release.sh [--no-run] FILE|URL DESTINATION [SHA256]'
source=$1 destination=$2 expected=${3:-}
# The shell does not expand the tilde in --release=~/FILE.
[[ $source != \~/* ]] || source=$HOME${source#\~}
# The checksum can be a digest as GitHub shows it, or a line of SHA256SUMS.
if [[ $expected =~ ^(sha256:)?([0-9a-fA-F]{64})([[:space:]]|$) ]]; then expected=${BASH_REMATCH[2]}; fi

fetch() {
    case $1 in
    https://*) curl --fail --silent --show-error --location --retry 2 --globoff --proto '=https' --output "$2" "$1" ;;
    http://*) curl --fail --silent --show-error --location --retry 2 --globoff --output "$2" "$1" ;;
    *) cp -- "$1" "$2" ;;
    esac
}

# Prints the checksums that a list in the GNU or BSD format has for the file name $1, in any directory.
listed_checksums() {
    local checksum file
    tr -d '\r' | sed -E 's/^SHA256 ?\((.*)\) ?= (.*)/\2  \1/' | while read -r checksum file || [ -n "$file" ]; do
        [[ /${file#\*} != */"$1" ]] || echo "$checksum"
    done | sort -u
}

path=$source
case $source in
https://* | http://*)
    command -v curl >/dev/null || die 'curl is needed to download a release. Install it, or specify a downloaded file.'
    path=${source%%[?#]*}
    ;;
*://*) die "unsupported URL \"$source\". Specify a file, or a URL that starts with https:// or http://."
esac
name=${path##*/}
sums=${path%"$name"}SHA256SUMS

# On the destination's file system, so that the binary is replaced atomically.
mkdir -p "$(dirname "$destination")"
temporary=$(mktemp -d "$destination.XXXXXX")
trap 'rm -rf "$temporary"' EXIT

fetch "$source" "$temporary/tarball" || die "could not fetch \"$path\"; nothing was installed."
if [ -z "$expected" ]; then
    fetch "$sums" "$temporary/sums" ||
        die "could not fetch \"$sums\"; nothing was installed. Provide that file, or specify the checksum."
    expected=$(listed_checksums "$name" <"$temporary/sums")
    [ -n "$expected" ] || die "\"$sums\" does not list \"$name\"; nothing was installed. Keep the original name, or specify the checksum."
fi
[[ $expected =~ ^[0-9a-fA-F]{64}$ ]] || die "invalid SHA-256 checksum \"$expected\"; nothing was installed."
actual=$(sha256sum <"$temporary/tarball")
[ "${actual%% *}" = "${expected,,}" ] ||
    die "checksum mismatch for \"$name\": expected $expected, found ${actual%% *}; nothing was installed. Download the file again."

tar -xzOf "$temporary/tarball" --wildcards --no-wildcards-match-slash '*/bin/synapsedb' >"$temporary/synapsedb" 2>/dev/null ||
    die "could not extract bin/synapsedb from \"$name\"; nothing was installed. Specify a file named synapsedb-VERSION-linux-ARCH.tar.gz."
chmod 0755 "$temporary/synapsedb"
[ -z "$must_run" ] || "$temporary/synapsedb" version >&2 ||
    die "the binary of \"$name\" does not run on this host ($(uname -m)); nothing was installed. Use the tarball for this architecture, or build from source."
mv -fT "$temporary/synapsedb" "$destination"
