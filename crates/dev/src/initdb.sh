#!/bin/sh
# Stands in for initdb among the programs that the agents of the tests use: copies what the real one has made with the
# same version, arguments and password for the node of the same number.
set -eu
real='@INITDB@'
templates='@TEMPLATES@'

data=''
password=''
count=$#
while [ "$count" -gt 0 ]; do
    argument=$1
    shift
    case $argument in
    --pgdata)
        data=$1
        shift
        count=$((count - 1))
        ;;
    --pwfile)
        password=$1
        shift
        count=$((count - 1))
        ;;
    *) set -- "$@" "$argument" ;;
    esac
    count=$((count - 1))
done

node=${data%/*}
# A node that makes its data anew gets a server that never was, with an identifier of its own.
if [ -e "$node/postgres.log" ]; then
    exec "$real" --pgdata "$data" --pwfile "$password" "$@"
fi
# initdb stores a verifier as it is.
verifier=${0%/*}/$(cat "$password").verifier
if [ -f "$verifier" ]; then password=$verifier; fi
# Servers of tests are killed: what they share in memory has to go with their data.
setting='dynamic_shared_memory_type = mmap'
key=$({ "$real" --version && printf '%s\n' "$@" "${node##*/}" "$setting" && cat "$password"; } | sha256sum)
template=$templates/${key%% *}
if [ ! -d "$template" ]; then
    partial=$template.$$
    "$real" --no-sync --pgdata "$partial" --pwfile "$password" "$@"
    echo "$setting" >>"$partial/postgresql.conf"
    # Another cluster may have been quicker.
    mv -T "$partial" "$template" 2>/dev/null || rm -rf "$partial"
fi
mkdir -p -m 700 "$data"
cp -a "$template/." "$data"
