#!/bin/sh
# Stands in for initdb among the programs that the agents of the tests use: copies what the real one has made with the
# same version, arguments and password for the node of the same number. If template.sql is among these programs,
# the data also contains its results.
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
PGPASSWORD=$(cat "$password")
# initdb stores a verifier as it is.
verifier=${0%/*}/$PGPASSWORD.verifier
if [ -f "$verifier" ]; then password=$verifier; fi
# Servers of tests are killed: what they share in memory has to go with their data.
setting='dynamic_shared_memory_type = mmap'
script=${0%/*}/template.sql
[ -f "$script" ] || script=/dev/null
key=$({
    "$real" --version
    # The results of the script depend on the available extensions.
    printf '%s\n' "$@" "${node##*/}" "$setting" "$("${real%/*}/pg_config" --sharedir)"/extension/*.control
    cat "$password" "$script"
} | sha256sum)
# The path must be short enough for a socket.
template=$templates/$(printf %.20s "$key")

run_script() (
    export PGPASSWORD PGHOST="$partial" PGPORT=5432 PGUSER=synapsedb_agent PGDATABASE=postgres
    options="-k $partial -c listen_addresses= -c fsync=off -c wal_level=logical"
    "${real%/*}/pg_ctl" start --silent --pgdata "$partial" --log /dev/null --options "$options"
    trap '"${real%/*}/pg_ctl" stop --silent --pgdata "$partial"' EXIT
    "${real%/*}/psql" --no-psqlrc --quiet --set ON_ERROR_STOP=1 --output /dev/null --file "$script"
)

if [ ! -d "$template" ]; then
    # Every change of the schema leaves templates that nobody uses again.
    find "$templates" -mindepth 1 -maxdepth 1 -mtime +1 -exec rm -rf {} + || true
    partial=$template.$$
    "$real" --no-sync --pgdata "$partial" --pwfile "$password" "$@"
    echo "$setting" >>"$partial/postgresql.conf"
    if [ -s "$script" ]; then run_script; fi
    # Another cluster may have been quicker.
    mv -T "$partial" "$template" 2>/dev/null || rm -rf "$partial"
fi
touch "$template"
mkdir -p -m 700 "$data"
cp -a "$template/." "$data"
