# Selects and orders the cluster tests of ./test.sh --all, which sources this file. Lists of tests have one name per line.
# shellcheck shell=bash

# The number of tests that run in one process under a time limit.
readonly GROUP_SIZE=24

# Consecutive tests often share a cluster, so a partition receives blocks of this many.
readonly PARTITION_BLOCK=8

# Each row has a pattern of paths, and the modules of crates/node/tests/it that are most likely to detect an error there.
# A pattern can have several rows. @containers is scripts/test-docker.sh, and @postgresql-18 the quick set on that version.
readonly RELATED_TESTS='
crates/apply/*          rows values conflicts convergence policies groups runs keyless key_types lanes parallel_apply
crates/apply/*          prefetch large large_values volume containment causality chaos freezing wraparound mirror
crates/backup/*         backup operations prepared_operations zones
crates/cluster/*        raft gossip http tls tls_required doors certificates addresses attached corruption disk latency
crates/cluster/*        incarnation bad_input slow_work
crates/console/*        console demo
crates/core/*           causality convergence conflicts policies failover orphans outcome two_phase raft node_ids update
crates/cross-shard/*    sharding
crates/ddl/*            ddl ddl_differences ddl_replay ddl_results ddl_values concurrent_ddl globals expressions mirror
crates/ddl/*            not_replicated privileges dumps test_suites
crates/deadlock/*       deadlocks
crates/demo/*           demo
crates/dev/*            chaos causality neighbors outages mirror
crates/external/*       import link
crates/ha/*             failover switchover orphans degraded latency slow_disks flow_control schedulers change_capture xa
crates/ha/*             outages
crates/jobs/*           operations migrations maintenance import
crates/large-objects/*  large_objects
crates/node/src/*       cli guide manual service repl configuration machines demo @containers
crates/ops/*            operations update join machines cluster_config configuration certificates activity audit attached
crates/ops/*            node_ids removal prepared_operations slow_work installation uninstalling zones @containers
crates/pg/*             values streaming undecodable drivers router_transparency large_values @postgresql-18
crates/publisher/*      durability default_durability endpoint_class streaming undecodable large round_trips chaos
crates/replica/*        installation rows incomplete privileges freezing upkeep @postgresql-18
crates/replication/*    databases repl incomplete incarnation containment neighbors flow_control idle join bad_input
crates/router/*         router router_transparency isolation split stale_reads admission drivers listening outcome
crates/router/*         commit_scope endpoint_class dumps audit update round_trips
crates/schema/*         migrations ddl_lock drift maintenance concurrent_ddl
crates/sequences/*      sequences
crates/sharding/*       sharding
crates/spool/*          corruption disk large chaos volume
crates/transactions/*   two_phase vote_shapes commit_scope txn_commands prepared_operations xa
crates/verification/*   verify incomplete
crates/*/installed/*    installation privileges uninstalling @postgresql-18
README.md               manual
docs/tutorial.md        manual
docs/three-zones.md     zones
docs/uninstalling.md    uninstalling
start.sh                service @containers
packaging/*             service @containers
Dockerfile              @containers
docker*                 @containers
config/*                @containers
monitoring/*            @containers
scripts/*               @containers
tests/integration/*     guide @containers
'

# The commit before the latest series of commits: the last one that is four hours older than HEAD, or else the oldest
# one of this clone. Prints nothing outside a repository.
default_base() {
    local time
    time=$(git log -1 --format=%ct 2>/dev/null) || return 0
    git rev-list -1 --first-parent --min-age="$((time - 4 * 3600))" HEAD | grep . ||
        git rev-list -1 --first-parent --max-parents=0 HEAD
}

# The files that differ from commit $1, including uncommitted changes.
changed_files() {
    [ -n "$1" ] || return 0
    git diff --name-only --no-renames "$1" --
    git ls-files --others --exclude-standard
}

# The test modules among the files on standard input.
changed_modules() { sed -nE 's|^crates/node/tests/it/([a-z0-9_]+).*|\1|p'; }

# The modules that RELATED_TESTS lists for the files on standard input.
related_modules() {
    local files file pattern modules
    mapfile -t files
    while read -r pattern modules; do
        for file in "${files[@]}"; do
            # shellcheck disable=SC2053
            if [[ $file == $pattern ]]; then
                tr ' ' '\n' <<<"$modules"
                break
            fi
        done
    done <<<"$RELATED_TESTS"
}

# A number that advances with each commit. A shallow clone cannot count its commits.
rotation() {
    case $(git rev-parse --is-shallow-repository 2>/dev/null) in
    false) git rev-list --count HEAD 2>/dev/null || echo 0 ;;
    true) echo "$(($(git log -1 --format=%ct) / 60))" ;;
    *) echo 0 ;;
    esac
}

# Keeps the tests of partition $1 of $2.
select_partition() { awk -v k="$1" -v n="$2" -v block="$PARTITION_BLOCK" 'int((NR - 1) / block) % n == k - 1'; }

# Orders the tests on standard input for the changes since commit $1, and prints one group per line: its class, then its
# tests. The classes are "changed" (the module of the test has changed), "related" and "other", in that order. Each class
# starts at a group that depends on the commit, so that a slow machine does not always omit the same tests. An entry
# that starts with @ is a group of its own, which takes too long to fit at the end: if related, it runs first in its class.
order_groups() {
    local files
    files=$(changed_files "$1")
    CHANGED=$(changed_modules <<<"$files") RELATED=$(related_modules <<<"$files") \
        awk -F '::' -v size="$GROUP_SIZE" -v turn="$(rotation)" '
        function classify(modules, class,    list, i) {
            for (i = split(modules, list, "\n"); i > 0; i--) classes[list[i]] = class
        }
        function rotate(class,    i) {
            for (i = 0; i < count[class]; i++) print class groups[class, (turn + i) % count[class] + 1]
        }
        BEGIN { classify(ENVIRON["RELATED"], "related"); classify(ENVIRON["CHANGED"], "changed") }
        {
            class = ($1 in classes) ? classes[$1] : "other"
            if (/^@/ && class == "related") { first = first class " " $0 "\n"; next }
            if (/^@/ || room[class] == 0) { count[class]++; room[class] = /^@/ ? 1 : size }
            groups[class, count[class]] = groups[class, count[class]] " " $0
            room[class]--
        }
        END { rotate("changed"); printf "%s", first; rotate("related"); rotate("other") }'
}
