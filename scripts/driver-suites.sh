#!/usr/bin/env bash
# Runs the test suites of psycopg and asyncpg through a router, repeats the failed tests on the server, and lists those
# that fail only through the router. The suites come from Debian's source packages. They create and drop objects freely,
# so the cluster must be disposable.
set -euo pipefail

if [ $# -ne 2 ]; then
    cat >&2 <<'TEXT'
Usage: scripts/driver-suites.sh SERVER_PORT ROUTER_PORT

PGHOST, PGUSER, PGPASSWORD and PGDATABASE must select a superuser and a database. SERVER_PORT is that of the primary.
The drivers and pytest are installed with pip into the cache directory.
TEXT
    exit 2
fi
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/synapsedb-driver-suites
work=$(mktemp -d)
status=0

# Runs the suite $1 at port $2 with further options of pytest, and writes the names of the failed tests to a file.
run_suite() {
    local log=$work/$1-$2.log options=()
    # These tests measure times or the driver's memory, check types, or need other programs.
    [ "$1" != psycopg3 ] ||
        options=(-m 'not timing and not mypy and not proxy and not dns' -k 'not leak' --ignore tests/pool)
    PGPORT=$2 PSYCOPG_TEST_DSN="host=$PGHOST port=$2 dbname=$PGDATABASE user=$PGUSER password=$PGPASSWORD" \
        "$cache/venv/bin/pytest" --quiet --tb=short -rfE --continue-on-collection-errors --timeout=120 \
        "${options[@]}" "${@:3}" tests >"$log" 2>&1 || true
    echo "$1 at port $2: $(tail -n 1 "$log")"
    sed -nE 's/^(FAILED|ERROR) ([^ ]+).*/\2/p' "$log" | sort -u >"$work/$1-$2.failed"
}

for suite in psycopg3 asyncpg; do
    [ -d "$cache/$suite/tests" ] || sh "$root/scripts/fetch-source.sh" "$suite" "$cache/$suite"
done
python3 -m venv "$cache/venv"
"$cache/venv/bin/pip" install --quiet 'pytest<9' pytest-timeout anyio "$cache/psycopg3/psycopg" \
    "asyncpg==$(sed -n 's/^Version: //p' "$cache/asyncpg/PKG-INFO")"

for suite in psycopg3 asyncpg; do
    # Only the tests are copied, so that they import the installed driver.
    mkdir "$work/$suite"
    cp -r "$cache/$suite/tests" "$work/$suite"
    cd "$work/$suite"
    run_suite "$suite" "$2"
    grep -q ' passed' <(tail -n 1 "$work/$suite-$2.log") || status=1
    run_suite "$suite" "$1" --last-failed --last-failed-no-failures=none
    if comm -13 "$work/$suite-$1.failed" "$work/$suite-$2.failed" | grep .; then status=1; fi
done
echo "The logs are in $work."
exit "$status"
