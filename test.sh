#!/usr/bin/env bash
# Installs the test dependencies and runs the tests; ends with a line "N passed, N failed".
[ -n "${BASH_VERSION:-}" ] || exec bash "$0" "$@"
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: ./test.sh [--require-tools] [--all [--partition K/N] [--minutes N [--since COMMIT]]]

Runs the unit tests, the twelve checks of a running cluster and a cluster test of every component, in the unoptimized
build of ./start.sh --quick. It also checks the format and lints the scripts.

  --all            Use a partly optimized build, and add clippy, the exhaustive unit tests, all other cluster tests,
                   a core set on PostgreSQL 18, and the tests in containers if Docker is available.
  --partition K/N  Run part K of N. The parts together run every test once.
  --minutes N      Run the lints, the unit tests, the core cluster tests, and the tests of released data and
                   generated workloads. Then, until N minutes after the start, run the tests of the changed code,
                   followed by the others in rotation. The omitted tests are listed, and counted as skipped.
  --since COMMIT   The base of the changes. The default is the last commit that is four hours older than HEAD.
  --require-tools  Count a test as failed instead of skipped if a tool that it needs is missing.

SYNAPSEDB_TEST_POSTGRES=15|16|17|18 runs the tests on that major version, which micromamba installs.
TEXT
}

usage_error() {
    printf 'test.sh: %s\n\n' "$1" >&2
    usage >&2
    exit 2
}

all=''
minutes=''
since=''
partition=1
partitions=1
require_tools=''
while [ $# -gt 0 ]; do
    option=$1
    shift
    case $option in --minutes | --partition | --since) option+="=${1:-}" && shift $(($# > 0)) ;; esac
    case $option in
    --all) all=yes ;;
    --require-tools) require_tools=yes ;;
    --minutes=[1-9] | --minutes=[1-9][0-9] | --minutes=[1-9][0-9][0-9]) minutes=${option#*=} ;;
    --since=?*) since=${option#*=} ;;
    --partition=*)
        [[ ${option#*=} =~ ^([1-9][0-9]?)/([1-9][0-9]?)$ ]] || usage_error '--partition needs a value such as 2/6'
        partition=${BASH_REMATCH[1]} partitions=${BASH_REMATCH[2]}
        ((partition <= partitions)) || usage_error "there is no part $partition of $partitions"
        ;;
    -h | --help)
        usage
        exit
        ;;
    *) usage_error "invalid option \"$option\"" ;;
    esac
done
[ -n "$all" ] || ((partitions == 1)) || usage_error '--partition requires --all'
[ -n "$all" ] || [ -z "$minutes" ] || usage_error '--minutes requires --all'
[ -n "$minutes" ] || [ -z "$since" ] || usage_error '--since requires --minutes'

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# Consulted by the functions of prepare.sh: a test run asks nobody.
# shellcheck disable=SC2034
YES=yes
# shellcheck source=scripts/prepare.sh
. "$ROOT/scripts/prepare.sh"
# shellcheck source=scripts/test-tools.sh
. "$ROOT/scripts/test-tools.sh"
# shellcheck source=scripts/test-selection.sh
. "$ROOT/scripts/test-selection.sh"
cd "$ROOT"
if [ -n "$since" ]; then
    git cat-file -e "$since^{commit}" 2>/dev/null || usage_error "\"$since\" is not a commit"
fi

# More threads than tests with servers at a time, which the fixture sees to (SYNAPSEDB_TEST_CLUSTERS): who waits for the
# cluster of its module, or for its turn on it, keeps no other from running.
THREADS=32

# Under a time limit, the tests in containers and on PostgreSQL 18 start only if this much time remains.
CONTAINERS_SECONDS=1200
POSTGRESQL_18_SECONDS=600

# A group that the time limit interrupts after this long hangs, and counts as failed.
HANG_SECONDS=2400

# The cluster tests that run in addition to CORE_TESTS under any time limit: released data and the generators' seeds.
REQUIRED_TESTS='^released::|^differential::|^history::|::random::'

# The unit tests that run only with --all, because they are too slow in an unoptimized build: the test programs
# in this directory, and the tests whose names contain these strings.
EXHAUSTIVE_DIRECTORY=crates/core/tests
EXHAUSTIVE_TESTS=(sim:: ::every_row_of_ outcome::tests::no_order_of_events outcome::tests::omitting_any_check the_repository_passes_all_tidy_checks)

# The cluster tests that run without --all: one for each component.
QUICK_TESTS=(
    activity::sessions_of_all_nodes_are_listed_and_signaled_by_permitted_roles
    attached::a_correctly_configured_server_is_attached
    backup::a_cluster_is_restored_to_a_backup_and_to_a_point_in_time
    cli::up_creates_a_cluster_and_reuses_it_on_the_next_run
    cluster_config::an_attached_server_is_configured_and_a_reverted_setting_is_not_applied_again
    conflicts::the_later_of_two_inserts_wins
    console::every_page_and_action_works_in_a_browser
    databases::database_commands_reach_all_nodes
    ddl::a_table_is_created_altered_renamed_and_dropped_on_all_nodes
    ddl_lock::ddl_on_different_nodes_runs_as_on_one_server
    deadlocks::the_youngest_transaction_of_a_deadlock_cycle_is_aborted
    drift::differences_are_reported_until_they_are_repaired
    durability::a_commit_of_class_quorum_is_on_the_disk_of_a_majority
    failover::a_new_primary_applies_all_quorum_commits_and_the_last_node_can_recover
    failover::only_the_locks_held_by_clients_of_a_lost_node_are_released
    gossip::a_killed_agent_is_marked_down_and_alive_again_after_its_restart
    guide::the_twelve_checks_of_the_guide_pass
    http::every_port_serves_health_readiness_status_and_metrics
    import::a_database_under_load_is_imported_while_a_node_is_down_and_the_primary_changes
    join::a_node_whose_spool_is_lost_is_reseeded
    migrations::files_are_planned_applied_once_and_resumed_after_errors
    operations::an_attached_server_is_restarted_and_restored_with_the_operators_commands
    raft::a_new_leader_is_elected_and_the_former_leader_follows
    router::writes_go_to_one_node_and_reads_to_any_node
    sequences::serial_and_identity_columns_do_not_collide
    sharding::partial::isolation::row_security_policies_on_other_nodes_use_the_time_zone_of_the_client
    sharding::routing::transactions_run_on_the_shard_owner_and_take_a_vote_if_their_writes_require_it
    switchover::a_switchover_causes_no_client_errors
    tls::a_peer_without_a_valid_certificate_is_refused_and_counted
    two_phase::workloads::writers_on_all_nodes_lose_no_update_and_break_no_constraint
    verify::verify_reports_and_repairs_divergent_rows
)

# The cluster tests that --all runs under any time limit, and also on PostgreSQL 18.
CORE_TESTS=(
    "${QUICK_TESTS[@]}"
    differential::interleaved_clients_match_their_own_direct_connections
    drivers::psql_works_through_the_router
    incomplete::incomplete_node_serves_no_reads_until_its_rows_are_repaired
    installation::catalog_writes_work_on_this_major_version
    installation::node_trees_and_routine_sources_are_read_on_this_major_version
    isolation::routines_use_no_plan_of_another_time_zone
    parallel_apply::histories::transactions_commit_in_order_whichever_runs_first
    rows::the_later_write_of_one_row_wins_everywhere
    sharding::partial::writes::statements_give_the_results_of_one_server_or_are_refused
    txn_commands::users_prepared_transactions_are_listed_and_finished
    update::clients_keep_their_sessions_while_all_agents_are_replaced
)

log=$(mktemp -d)
trap 'rm -rf "$log"' EXIT
touch "$log/times"
passed=0
failed=0
skipped=0
# The command that enforces --minutes, once the required tests have run.
time_limit=()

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
    grep -E '^ *(TIMEOUT|SIG[A-Z]+|LEAK-FAIL) \[' "$1" | sort -u || true
    grep -B 10 '^==> failed: ' "$1" | cut -c 1-600 || true
}

# Runs a command, shows its output, and keeps the output in $log/step.
run_logged() {
    # A test that waits for its turn is none that hangs.
    "$@" 2>&1 </dev/null | sed -u '/ has been running for over 60 seconds$/d' | tee "$log/step"
}

# Counts the results of step $1, which ended with status $2. A failure without a failed test in the log, such as a build
# that fails, counts as one.
record_step() {
    local name=$1 status=$2 before=$failed
    count "$log/step"
    note_times "$log/step"
    if [ "$status" -ne 0 ]; then why "$log/step" >>"$log/why"; fi
    if [ "$status" -ne 0 ] && [ "$failed" -eq "$before" ]; then fail "$name"; fi
}

step() {
    local status=0
    say "$1"
    run_logged "${@:2}" || status=$?
    record_step "$1" "$status"
}

# Counts a failure, and repeats it in the summary.
fail() {
    say "failed: $1"
    echo "failed: $1" >>"$log/why"
    failed=$((failed + 1))
}

# Runs one check, which counts as one test.
check() {
    local name=$1
    shift
    say "$name"
    if "$@"; then passed=$((passed + 1)); else fail "$name"; fi
}

skip() {
    say "skipped: $1"
    skipped=$((skipped + 1))
}

skip_for_missing_tool() {
    if [ -n "$require_tools" ]; then fail "$1"; else skip "$1"; fi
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
        chromium-driver python3-selenium "postgresql-$(packaged_major)"-{cron,pglogical,plpgsql-check}; do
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
    if [ -n "$all" ] && ! command -v curl >/dev/null; then extra+=(curl); fi
    if [ "$(id -u)" -eq 0 ]; then
        for program in age zstd; do command -v "$program" >/dev/null || extra+=("$program"); done
    fi
fi
# With Docker, the cluster is also tried in containers, whose images need these.
if [ -n "$all" ] && docker info >/dev/null 2>&1 && [ "$(id -u)" -eq 0 ] && [ -n "$(packaged_major)" ]; then
    for program in debootstrap netstat; do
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
profile=dev
if [ -n "$all" ]; then
    profile='test'
    prepare_peers || say 'could not install moto and other versions of PostgreSQL with micromamba'
fi

# Whether this partition runs task $1 of those that cannot be divided: 0 for the lints and unit tests, 1 for the
# containers, and 2 for PostgreSQL 18.
has_task() { (($1 % partitions == partition - 1)); }

# The tasks that are scheduled together with the cluster tests.
tasks=()
images=''
if [ -n "$all" ] && has_task 1; then
    if hindrance=$(scripts/test-docker.sh --possible); then
        # The images are built concurrently. Their test runs by itself, because it would overload a small machine otherwise.
        scripts/test-docker.sh --prepare >"$log/images" 2>&1 &
        images=$!
    else
        skip "the cluster in containers, because $hindrance"
    fi
fi
if [ -n "$all" ] && has_task 2 && [ -z "${SYNAPSEDB_TEST_POSTGRES:-}" ]; then
    if [ -n "${SYNAPSEDB_TEST_POSTGRES_18:-}" ]; then tasks+=(@postgresql-18); else
        skip_for_missing_tool 'the cluster tests on PostgreSQL 18, because it could not be installed'
    fi
fi

run_lints() {
    check 'format' cargo fmt --all --check
    check_with shellcheck 'shell lints' scripts/lint.sh shell
    check_with ruff 'Python lints' scripts/lint.sh python
    check_with deno 'console lints and types' scripts/lint.sh console
    check_with promtool 'alert rules' python3 tests/monitoring/test_alerts.py
    [ -n "$all" ] || return 0
    prepare_deployment_linters
    check_with actionlint 'workflow lints' scripts/lint.sh workflows
    check_with helm 'chart lints' scripts/lint.sh chart
    check_with mdbook 'links of the manual' scripts/lint.sh manual
    check_with git 'start.sh and test.sh' python3 -B -m unittest discover --start-directory tests/scripts
    check 'lints' cargo clippy --quiet --workspace --all-targets --locked -- -D warnings
}

run_unit_tests() {
    local name filter='all()' skips=()
    if [ -z "$all" ]; then
        for name in "${EXHAUSTIVE_TESTS[@]}"; do
            filter+=" - test($name)"
            skips+=(--skip "$name")
        done
    fi
    if cargo nextest --version >/dev/null 2>&1; then
        # They wait for sockets and servers more than they compute.
        step 'unit tests' cargo nextest run --cargo-profile "$profile" --workspace --locked --no-fail-fast "${targets[@]}" \
            --test-threads="$(($(nproc) * 2 + 1))" -E "$filter"
    else
        step 'unit tests' "${cargo_test[@]}" --no-fail-fast "${targets[@]}" -- "${skips[@]}"
    fi
}

# One process runs many cluster tests, so that those that break nothing can share a cluster.
cluster_tests() {
    # Without a name, all tests would run.
    [ $# -gt 0 ] || return 0
    SYNAPSEDB_TEST_TIMES=$log/times SYNAPSEDB_TEST_SKIPS=$log/skips \
        "${time_limit[@]}" "${cargo_test[@]}" --test it -- --test-threads="$THREADS" --exact "$@"
}

# Runs a task, or the named cluster tests.
run_group() {
    case $1 in
    @containers) "${time_limit[@]}" scripts/test-docker.sh "$(target_folder)/debug/synapsedb" ;;
    @postgresql-18) (use_postgresql 18 && cluster_tests "${CORE_TESTS[@]}") ;;
    *) cluster_tests "$@" ;;
    esac
}

lines() { [ $# -eq 0 ] || printf '%s\n' "$@"; }
all_core_tests_exist() { ! lines "${CORE_TESTS[@]}" | grep -vxF -f <(lines "${names[@]}"); }

# Counts group $1 of $2 tests, which the time limit interrupted after $3 seconds. Failures up to then still count.
record_interruption() {
    local successes failures
    successes=$(grep -c '^test .* \.\.\. ok$' "$log/step" || true)
    failures=$(grep -c -e '^test .* \.\.\. FAILED$' -e '^==> failed: ' "$log/step" || true)
    say "interrupted by the time limit after $3 seconds: $1"
    if (($3 >= HANG_SECONDS)); then echo "==> failed: $1 did not end" >>"$log/step" && failures=$((failures + 1)); fi
    grep -e '^test .* \.\.\. FAILED$' -e '^==> failed: ' "$log/step" >>"$log/why" || true
    passed=$((passed + successes))
    failed=$((failed + failures))
    skipped=$((skipped + ($2 > successes + failures ? $2 - successes - failures : 0)))
}

# Runs the groups of order_groups that fit. A group of tests can take twice as long as any before it.
run_until_limit() {
    local line class group name size needed longest=0 started status deadline=$((minutes * 60))
    for line in "$@"; do
        read -ra group <<<"${line#* }"
        class=${line%% *} name=${group[0]} size=1 status=0 started=$SECONDS
        case $name in
        @containers) needed=$CONTAINERS_SECONDS ;;
        @postgresql-18) needed=$POSTGRESQL_18_SECONDS size=${#CORE_TESTS[@]} ;;
        *) needed=$((longest * 2)) size=${#group[@]} name="$size tests from $name to ${group[-1]}" ;;
        esac
        if ((started + needed >= deadline)); then
            say "skipped for lack of time: $name ($class)"
            skipped=$((skipped + size))
            continue
        fi
        say "$name ($class)"
        time_limit=(timeout --kill-after=60 "$((deadline - started))")
        run_logged run_group "${group[@]}" || status=$?
        if ((status == 124 || (status == 137 && SECONDS >= deadline))); then
            record_interruption "$name" "$size" "$((SECONDS - started))"
        else
            record_step "$name" "$status"
        fi
        [[ $name == @* ]] || longest=$((SECONDS - started > longest ? SECONDS - started : longest))
    done
}

run_by_relevance() {
    local required optional groups base=${since:-$(default_base)}
    mapfile -t required < <(lines "$@" | grep -E -e "$REQUIRED_TESTS" -f <(printf '^%s$\n' "${CORE_TESTS[@]}"))
    step 'required cluster tests' cluster_tests "${required[@]}"
    mapfile -t optional < <(lines "$@" | grep -vxF -f <(lines "${required[@]}"))
    say "ordering the other tests by the changes since ${base:-an unknown commit}"
    if lines "${optional[@]}" "${tasks[@]}" | order_groups "$base" >"$log/groups"; then
        mapfile -t groups <"$log/groups"
        run_until_limit "${groups[@]}"
    else
        check 'the order of the cluster tests' false
    fi
}

# Every step selects the same packages and profile, so only the first one builds.
cargo_test=(cargo test --profile "$profile" --workspace --locked)
targets=()
if has_task 0; then
    run_lints
    targets=(--lib)
    for test in crates/*/tests/*; do
        name=$(basename "$test" .rs)
        [ -n "$all" ] || [ "${test%/*}" != "$EXHAUSTIVE_DIRECTORY" ] || continue
        [ "$name" = it ] || targets+=(--test "$name")
    done
fi
step 'build' "${cargo_test[@]}" --quiet --no-run "${targets[@]}" --test it
if has_task 0; then run_unit_tests; fi
if [ -n "$images" ]; then
    if wait "$images"; then tasks=(@containers "${tasks[@]}"); else
        # Most often the mirrors do not answer from within containers.
        tail -n 20 "$log/images"
        skip_for_missing_tool 'the cluster in containers, because its images could not be built'
    fi
fi

mapfile -t names < <("${cargo_test[@]}" --quiet --test it -- --list | sed -n 's/: test$//p')
mapfile -t selected < <(lines "${names[@]}" | select_partition "$partition" "$partitions")
check 'the names in CORE_TESTS' all_core_tests_exist
if [ -z "$all" ]; then
    step 'cluster tests' cluster_tests "${QUICK_TESTS[@]}"
elif [ -n "$minutes" ]; then
    run_by_relevance "${selected[@]}"
else
    for task in "${tasks[@]}"; do step "$task" run_group "$task"; done
    step 'cluster tests' cluster_tests "${selected[@]}"
fi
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
[ -n "$all" ] || say './test.sh --all adds clippy, the exhaustive unit tests and the remaining cluster tests'
summary="$passed passed, $failed failed"
[ "$skipped" -eq 0 ] || summary+=", $skipped skipped"
echo "$summary"
[ "$failed" -eq 0 ]
