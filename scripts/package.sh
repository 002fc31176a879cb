#!/usr/bin/env bash
# Makes a Debian package of the program, its unit for systemd, its manual pages and its shell completions:
#   scripts/package.sh [PROGRAM [DIRECTORY]]    without PROGRAM, one is built with `cargo build --profile dist`
# It needs dpkg-deb and binutils. The package runs on systems that are no older than the one on which the program was built.
set -euo pipefail
umask 022

case ${1:-} in
-*)
    sed -n '2,4s/^# //p' "${BASH_SOURCE[0]}"
    exit
    ;;
esac
program=${1:+$(realpath -- "$1")} directory=${2:+$(realpath -m -- "$2")}
cd "$(dirname "${BASH_SOURCE[0]}")/.."
if [ -z "$program" ]; then
    cargo build --profile dist --locked --package synapsedb
    program=${CARGO_TARGET_DIR:-target}/dist/synapsedb
fi
version=$("$program" version | cut -d' ' -f2)
architecture=$(dpkg --print-architecture)
# The program may have been built on another system.
libc=$(objdump -p "$program" | sed -n 's/.* GLIBC_\([0-9.]*\)$/\1/p' | sort -V | tail -n 1)
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 0755 "$root"

install -D -m 0755 "$program" "$root/usr/bin/synapsedb"
strip "$root/usr/bin/synapsedb"
install -D -m 0644 packaging/synapsedb.service "$root/lib/systemd/system/synapsedb.service"
install -D -m 0644 -t "$root/usr/share/doc/synapsedb" README.md LICENSE docs/*.md
install -D -m 0644 -t "$root/usr/share/doc/synapsedb/config" config/*
install -D -m 0644 -t "$root/usr/share/doc/synapsedb/monitoring" monitoring/prometheus/*
"$program" man "$root/usr/share/man/man1"
gzip -9n "$root"/usr/share/man/man1/*
for file in bash-completion/completions/synapsedb zsh/vendor-completions/_synapsedb fish/vendor_completions.d/synapsedb.fish; do
    "$program" completions "${file%%[-/]*}" | install -D -m 0644 /dev/stdin "$root/usr/share/$file"
done
mkdir -p "$root/DEBIAN"
cat >"$root/DEBIAN/control" <<CONTROL
Package: synapsedb
Version: $version
Architecture: $architecture
Maintainer: The SynapseDB authors <packages@synapsedb.invalid>
Depends: libc6 (>= $libc), postgresql-18 | postgresql-17 | postgresql-16 | postgresql-15
Recommends: postgresql-18-pgvector | postgresql-17-pgvector | postgresql-16-pgvector, tzdata-legacy
Section: database
Priority: optional
Description: one database made of stock PostgreSQL servers
 Every node takes reads and writes, rows reach all nodes in causal order, and one address for reads and one for
 writes survive the loss of a node. Nothing is started before a cluster was made or joined.
CONTROL
cp packaging/postinst.sh "$root/DEBIAN/postinst"
cat >"$root/DEBIAN/prerm" <<'PRERM'
#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    systemctl disable --now synapsedb.service >/dev/null 2>&1 || true
fi
PRERM
chmod 0755 "$root/DEBIAN/postinst" "$root/DEBIAN/prerm"
mkdir -p "${directory:-.}"
file=${directory:+$directory/}synapsedb_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$file" >/dev/null
echo "$file"
