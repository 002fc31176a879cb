#!/usr/bin/env bash
# Installs the test dependencies and runs the tests; ends with a line "N passed, N failed".
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: ./test.sh [--all [--minutes=N]] [--require-tools]

Runs the lints, the unit tests, the twelve checks of a running cluster and a cluster test of every component.

  --all            Also run all other cluster tests, the default ones on PostgreSQL 18, and the tests in containers
                   if Docker is available.
  --minutes=N      Start no further group of cluster tests that would end more than N minutes after the start.
                   The omitted tests are listed, and counted as skipped.
  --require-tools  Count a test as failed instead of skipped if a tool that it needs is missing.

SYNAPSEDB_TEST_POSTGRES=15|16|17|18 runs the tests on that major version, which micromamba installs.
TEXT
}

all=''
minutes=''
require_tools=''
for option in "$@"; do
    case $option in
    --all) all=yes ;;
    --require-tools) require_tools=yes ;;
    --minutes=[1-9] | --minutes=[1-9][0-9] | --minutes=[1-9][0-9][0-9]) minutes=${option#*=} ;;
    -h | --help)
        usage
        exit
        ;;
    *)
        printf 'test.sh: unrecognized option "%s"\n\n' "$option" >&2
        usage >&2
        exit 2
        ;;
    esac
done

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# Consulted by the functions of prepare.sh: a test run asks nobody.
# shellcheck disable=SC2034
YES=yes
# shellcheck source=scripts/prepare.sh
. "$ROOT/scripts/prepare.sh"
# shellcheck source=scripts/test-tools.sh
. "$ROOT/scripts/test-tools.sh"
cd "$ROOT"

# More threads than tests with servers at a time, which the fixture sees to (SYNAPSEDB_TEST_CLUSTERS): who waits for the
# cluster of its module, or for its turn on it, keeps no other from running.
THREADS=32

# The number of groups in which the cluster tests run with --minutes.
GROUP_COUNT=32

# The cluster tests that run without --all.
QUICK_TESTS=(
    activity::sessions_of_all_nodes_are_listed_and_signaled_by_permitted_roles
    attached::a_server_that_fits_is_used
    backup::a_cluster_returns_to_a_backup_and_to_a_moment
    txn_commands::users_prepared_transactions_are_listed_and_finished
    cli::up_makes_a_cluster_and_finds_it_again
    cluster_config::an_attached_server_is_configured_and_a_reverted_setting_is_not_applied_again
    conflicts::the_later_of_two_inserts_stays
    console::every_page_and_action_works_in_a_browser
    databases::database_commands_reach_all_nodes
    ddl::a_table_lives_through_its_changes
    ddl_lock::ddl_on_different_nodes_runs_as_on_one_server
    deadlocks::rings_lose_their_youngest_transaction
    differential::interleaved_clients_match_their_own_direct_connections
    drift::differences_are_reported_until_they_are_repaired
    drivers::psql
    durability::a_commit_of_class_quorum_is_on_the_disk_of_a_majority
    failover::a_new_primary_has_applied_what_a_quorum_has_and_the_last_node_recovers
    failover::the_locks_of_a_lost_nodes_clients_are_given_up_and_nobody_elses
    gossip::a_dead_agent_is_noticed_and_welcomed_back
    guide::the_twelve_checks_of_the_guide_pass
    http::every_port_tells_health_readiness_status_and_metrics
    import::a_database_under_load_moves_in_while_a_node_is_down_and_the_primary_changes
    incomplete::incomplete_node_serves_no_reads_and_is_complete_only_once_it_is_equal
    installation::catalog_writes_work_on_this_major_version
    isolation::routines_use_no_plan_of_another_time_zone
    join::a_node_whose_spool_is_lost_is_reseeded
    migrations::files_are_planned_applied_once_and_resumed_after_errors
    operations::an_attached_server_is_restarted_and_restored_with_the_operators_commands
    parallel_apply::histories::transactions_commit_in_order_whichever_runs_first
    raft::another_leader_is_elected_and_the_old_one_follows
    router::writes_go_to_one_node_and_reads_to_any
    rows::the_later_write_of_one_row_wins_everywhere
    sequences::serial_and_identity_columns_do_not_collide
    sharding::partial::writes::statements_give_the_results_of_one_server_or_are_refused
    sharding::routing::transactions_run_on_the_owner_and_commit_by_what_they_wrote
    switchover::a_switchover_costs_no_client_an_error
    tls::a_stranger_is_refused_and_counted
    two_phase::workloads::writers_on_all_nodes_lose_no_update_and_break_no_constraint
    update::clients_keep_their_sessions_while_all_agents_are_exchanged
    verify::what_differs_is_named_and_mended
)

log=$(mktemp -d)
trap 'rm -rf "$log"' EXIT
passed=0
failed=0
skipped=0

# Adds what a log says of its tests: cargo test prints a result for every binary, nextest one summary.
count() {
    local added
    added=$(awk '
        /^test result: / { for (i = 2; i <= NF; i++) { if ($i ~ /^passed/) p += $(i-1); if ($i ~ /^failed/) f += $(i-1) } }
        /^ *Summary \[/ { for (i = 2; i <= NF; i++) { if ($i ~ /^passed/) p += $(i-1); if ($i ~ /^failed/) f += $(i-1)
                                                       if ($i ~ /^timed/) f += $(i-1) } }
        END { print p + 0, f + 0 }' "$1")
    passed=$((passed + ${added% *}))
    failed=$((failed + ${added#* }))
}

# Keeps what nextest says of the seconds of each test, in lines such as "PASS [   0.012s] (1/9) synapsedb tests::name".
note_times() {
    sed -nE 's/^ *(PASS|FAIL|TIMEOUT) \[ *([0-9.]+)s\] (\([^)]*\) )?(.*)$/\2 \4/p' "$1" >>"$log/times"
}

# What the failed tests of a log have said, in a few words: in the log itself that stands far up, before long traces.
why() {
    grep -A 2 "' .*panicked at " "$1" | grep -v -e '^stack backtrace:' -e '^ *[0-9]*: ' -e '^--$' | cut -c 1-600 || true
    grep -B 10 '^==> failed: ' "$1" | cut -c 1-600 || true
}

# Runs one step: a failure without a failed test in its log, such as a build that fails, counts as one.
step() {
    local name=$1 before=$failed status=0
    shift
    say "$name"
    # A test that waits for its turn is none that hangs.
    "$@" 2>&1 | sed -u '/ has been running for over 60 seconds$/d' | tee "$log/step" || status=$?
    count "$log/step"
    note_times "$log/step"
    if [ "$status" -ne 0 ]; then why "$log/step" >>"$log/why"; fi
    if [ "$status" -ne 0 ] && [ "$failed" -eq "$before" ]; then
        say "failed: $name"
        failed=$((failed + 1))
    fi
}

# Runs one check, which counts as one test.
check() {
    local name=$1
    shift
    say "$name"
    if "$@"; then passed=$((passed + 1)); else
        say "failed: $name"
        failed=$((failed + 1))
    fi
}

skip() {
    say "skipped: $1"
    skipped=$((skipped + 1))
}

skip_for_missing_tool() {
    [ -n "$require_tools" ] || { skip "$1" && return; }
    say "failed: $1"
    failed=$((failed + 1))
}

# Runs a check that needs a tool, or reports that the tool is missing.
check_with() {
    local tool=$1
    shift
    if command -v "$tool" >/dev/null; then check "$@"; else
        skip_for_missing_tool "$1, because $tool could not be installed"
    fi
}

# The drivers, the browser and the extensions for the tests. Each is omitted if it cannot be installed. A JDK for JDBC is
# installed only with --require-tools.
prepare_drivers() {
    local packages=() package
    [ -n "$(packaged_major)" ] || return 0
    for package in python3-psycopg python3-asyncpg python3-django python3-psycopg2 node-pg \
        chromium-driver python3-selenium "postgresql-$(packaged_major)"-{cron,pglogical}; do
        dpkg -s "$package" >/dev/null 2>&1 || packages+=("$package")
    done
    if [ -n "$require_tools" ] && ! command -v javac >/dev/null; then
        packages+=(default-jdk-headless libpostgresql-jdbc-java)
    elif command -v javac >/dev/null && [ ! -e /usr/share/java/postgresql.jar ]; then
        packages+=(libpostgresql-jdbc-java)
    fi
    if [ "$(id -u)" -ne 0 ] && ! command -v sudo >/dev/null; then return 0; fi
    for package in "${packages[@]}"; do
        apt_has "$package" || continue
        apt_install "$package" >/dev/null 2>&1 || unpack_modules "$package" >/dev/null 2>&1 ||
            say "$package could not be installed: its tests are skipped"
    done
}

# Debian's modules refuse to be installed beside a Node.js that is not Debian's, but work with it.
unpack_modules() {
    local folder package
    if [ "$1" != node-pg ] || ! command -v node; then return 1; fi
    folder=$(target_folder)/node-modules
    export NODE_PATH=$folder/usr/share/nodejs
    node -e "require('pg')" && return
    mkdir -p "$folder"
    (cd "$folder" && apt-get download "$1" node-split2 node-xtend) || return 1
    for package in "$folder"/*.deb; do dpkg -x "$package" "$folder" || return 1; done
    node -e "require('pg')"
}

# A cut between nodes is made with nftables, clocks that differ with libfaketime: installed where that may be done.
extra=()
if [ "$(id -u)" -eq 0 ] && [ -n "$(packaged_major)" ]; then
    command -v nft >/dev/null || extra+=(nftables)
    compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null || extra+=(libfaketime)
fi
if [ -n "$(packaged_major)" ]; then
    command -v python3 >/dev/null || extra+=(python3)
    if [ "$(id -u)" -eq 0 ]; then
        for program in age zstd; do command -v "$program" >/dev/null || extra+=("$program"); done
    fi
fi
# With Docker, the cluster is also tried in containers, whose images need these.
if [ -n "$all" ] && docker info >/dev/null 2>&1 && [ "$(id -u)" -eq 0 ] && [ -n "$(packaged_major)" ]; then
    for program in debootstrap netstat curl; do
        command -v "$program" >/dev/null || extra+=("${program/netstat/net-tools}")
    done
fi
prepare_postgres "${extra[@]}"
prepare_build
prepare_drivers
prepare_test_tools
if [ -n "${SYNAPSEDB_TEST_POSTGRES:-}" ]; then
    use_postgresql "$SYNAPSEDB_TEST_POSTGRES" || {
        say "could not install PostgreSQL $SYNAPSEDB_TEST_POSTGRES with micromamba; no test was run"
        exit 1
    }
fi
hindrance=''
if [ -n "$all" ]; then
    prepare_peers || say 'could not install moto and other versions of PostgreSQL with micromamba'
    hindrance=$(scripts/test-docker.sh --possible) || true
fi
# The images are built concurrently. Their test runs by itself, because it would overload a small machine otherwise.
images=''
if [ -n "$all" ] && [ -z "$hindrance" ]; then
    scripts/test-docker.sh --prepare >"$log/images" 2>&1 &
    images=$!
fi

check 'format' cargo fmt --all --check
check 'lints' cargo clippy --quiet --workspace --all-targets --locked -- -D warnings
check_with shellcheck 'shell lints' scripts/lint.sh shell
check_with ruff 'Python lints' scripts/lint.sh python
check_with deno 'console lints and types' scripts/lint.sh console
check_with promtool 'alert rules' python3 tests/monitoring/test_alerts.py
targets=(--lib)
for test in crates/*/tests/*; do
    name=$(basename "$test" .rs)
    [ "$name" = it ] || targets+=(--test "$name")
done
# The steps below select the same packages and profile, so they build nothing more.
step 'build' cargo test --workspace --locked --quiet --no-run "${targets[@]}" --test it
if cargo nextest --version >/dev/null 2>&1; then
    # They wait for sockets and servers more than they compute.
    step 'unit tests' cargo nextest run --workspace --locked --no-fail-fast "${targets[@]}" \
        --test-threads="$(($(nproc) * 2 + 1))"
else
    step 'unit tests' cargo test --workspace --locked --no-fail-fast "${targets[@]}"
fi
if [ -n "$images" ]; then
    if wait "$images"; then
        step 'the cluster in containers' scripts/test-docker.sh "$(target_folder)/debug/synapsedb"
    else
        # Most often the mirrors do not answer from within containers.
        tail -n 20 "$log/images"
        skip_for_missing_tool 'the cluster in containers, because its images could not be built'
    fi
fi

# One process runs many cluster tests, so that those that break nothing can share a cluster.
cluster_tests() {
    SYNAPSEDB_TEST_TIMES=$log/times SYNAPSEDB_TEST_SKIPS=$log/skips \
        cargo test --workspace --locked --test it -- --test-threads="$THREADS" --exact "$@"
}
quick_tests_on_18() (
    use_postgresql 18 && cluster_tests "${QUICK_TESTS[@]}"
)
all_quick_tests_exist() {
    ! printf '%s\n' "${QUICK_TESTS[@]}" | grep -vxF -f <(printf '%s\n' "${names[@]}")
}
# The first group depends on the commit, so that a slow machine does not always omit the same tests. A group can
# take twice as long as any before it.
run_groups() {
    local size=$((${#names[@]} / GROUP_COUNT + 1)) longest=0 first turn started group
    first=$(git rev-list --count HEAD 2>/dev/null || echo 0)
    for ((turn = 0; turn < GROUP_COUNT; turn++)); do
        group=("${names[@]:(first + turn) % GROUP_COUNT * size:size}")
        [ "${#group[@]}" -gt 0 ] || continue
        if ((turn > 0 && SECONDS + longest * 2 > minutes * 60)); then
            say "skipped for lack of time: the cluster tests from ${group[0]} to ${group[-1]}"
            skipped=$((skipped + ${#group[@]}))
            continue
        fi
        started=$SECONDS
        step "cluster tests, group $((turn + 1)) of $GROUP_COUNT" cluster_tests "${group[@]}"
        longest=$((SECONDS - started > longest ? SECONDS - started : longest))
    done
}
mapfile -t names < <(cargo test --workspace --locked --quiet --test it -- --list | sed -n 's/: test$//p')
check 'the names in QUICK_TESTS' all_quick_tests_exist
if [ -n "$all" ] && [ -z "${SYNAPSEDB_TEST_POSTGRES:-}" ]; then
    if [ -n "${SYNAPSEDB_TEST_POSTGRES_18:-}" ]; then
        step 'cluster tests on PostgreSQL 18' quick_tests_on_18
    else
        skip_for_missing_tool 'the cluster tests on PostgreSQL 18, because it could not be installed'
    fi
fi
if [ -z "$all" ]; then
    step 'cluster tests' cluster_tests "${QUICK_TESTS[@]}"
elif [ -z "$minutes" ]; then
    step 'cluster tests' cluster_tests
else
    run_groups
fi
if [ -n "$hindrance" ]; then skip "the cluster in containers, because $hindrance"; fi
if [ -s "$log/skips" ]; then
    while read -r name cause reason; do
        if [ "$cause" = tool ]; then skip_for_missing_tool "$name: $reason"; else skip "$name: $reason"; fi
        passed=$((passed - 1))
    done < <(sort -u -k 1,1 "$log/skips")
fi

if [ -s "$log/why" ]; then
    say 'messages of the failed tests'
    cat "$log/why"
fi
echo 'the ten slowest tests, in seconds:'
sort -rn "$log/times" | awk 'NR <= 10 { seconds = $1; $1 = ""; printf "%8.1f %s\n", seconds, $0 }'
[ -n "$all" ] || say './test.sh --all runs the remaining cluster tests'
summary="$passed passed, $failed failed"
[ "$skipped" -eq 0 ] || summary+=", $skipped skipped"
echo "$summary"
[ "$failed" -eq 0 ]
