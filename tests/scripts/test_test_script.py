"""Which tests `test.sh` and `.ci/run` select, in which order, and how they count the results."""

import re
import shutil
import subprocess

from checkout import ROOT, CheckoutTest


def listed(name):
    return re.findall(r"^    (\w+::\S+)$", (ROOT / "test.sh").read_text().split(f"{name}=(")[1].split(")")[0], re.M)


QUICK = listed("QUICK_TESTS")
CORE = QUICK + listed("CORE_TESTS")
REQUIRED = ["differential::seeds", "released::opens", "sharding::random::seeds"]
MODULES = ["backup", "deadlocks", "rows", "sequences", "unlisted"]
NAMES = sorted(CORE + REQUIRED + [f"{module}::test_{n:02}" for module in MODULES for n in range(48)])
TASKS = ["clippy", "containers", "unit tests"]
LIMITED = ["./test.sh", "--all", "--minutes", "80"]

CARGO = r"""
case " $* " in
' nextest --version ') [ -z "${NO_NEXTEST:-}" ] ;;
' fmt '*) ;;
' clippy '*) echo clippy >>"$CALLS" ;;
*' --no-run '*) echo "$*" >"$HOME/build"; [ -z "${BROKEN_BUILD:-}" ] ;;
*' --list '*) [ -z "${BROKEN_BUILD:-}" ] && sed 's/$/: test/' "$HOME/names" ;;
*' --exact '*)
    while [ "$1" != --exact ]; do shift; done
    shift
    [ $# -gt 0 ] || echo 'every test' >>"$CALLS"
    failed=0
    for name; do
        echo "$name${ON_18:-}" >>"$CALLS"
        result=ok
        if [ "$name" = "${FAILING:-}" ]; then result=FAILED failed=1; fi
        [ "$name" != "${INTERRUPTED:-}" ] || exit 124
        echo "test $name ... $result"
    done
    echo "test result: ok. $(($# - failed)) passed; $failed failed; 0 ignored"
    exit $((failed * 101)) ;;
*) echo 'unit tests' >>"$CALLS"; echo "$*" >"$HOME/unit"; echo 'test result: ok. 1000 passed; 0 failed' ;;
esac
"""
TOOLS = """
prepare_test_tools() { :; }
prepare_deployment_linters() { :; }
prepare_peers() { SYNAPSEDB_TEST_POSTGRES_18=installed; }
use_postgresql() { export ON_18=' on 18'; }
# The time that has already passed.
SECONDS=${ELAPSED:-0}
"""
CONTAINERS = """#!/bin/bash
[[ $1 == --* ]] || { echo containers >>"$CALLS"; echo 'test result: 30 passed; 0 failed'; }
"""


class TestScript(CheckoutTest):
    def setUp(self) -> None:
        super().setUp()
        (self.home / "names").write_text("\n".join(NAMES) + "\n")
        self.program("cargo", CARGO)
        for name in ["actionlint", "deno", "docker", "helm", "mdbook", "promtool", "python3", "ruff", "shellcheck"]:
            self.program(name, "")
        self.write(self.tree / "scripts/test-tools.sh", TOOLS)
        self.write(self.tree / "scripts/lint.sh", "#!/bin/sh\n")
        self.write(self.tree / "scripts/test-docker.sh", CONTAINERS)
        self.write(self.tree / "crates/node/tests/it/main.rs", "")
        self.write(self.tree / "crates/core/tests/exhaustive.rs", "")
        self.git("init", "--quiet")
        self.commit(0)

    def git(self, *arguments: str, hour: int = 0) -> None:
        dates = dict.fromkeys(["GIT_AUTHOR_DATE", "GIT_COMMITTER_DATE"], f"{1_700_000_000 + hour * 3600} +0000")
        command = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", *arguments]
        subprocess.run(command, cwd=self.tree, env=self.environment | dates, check=True, capture_output=True)

    def commit(self, hour: int, *paths: str) -> None:
        for path in paths:
            self.write(self.tree / path, f"{hour}\n")
        self.git("add", "--all")
        self.git("commit", "--quiet", "--allow-empty", "--message", "Change", hour=hour)

    def assert_everything_ran_once(self, calls: list[str]) -> None:
        self.assertEqual(sorted(calls), sorted(NAMES + TASKS + [f"{name} on 18" for name in CORE]))

    def optional_modules(self) -> list[str]:
        """The modules that ran after the required tests, in order."""
        optional = [call.split("::")[0] for call in self.calls if "::test_" in call or call == "containers"]
        return list(dict.fromkeys(optional))

    def counts(self, output: str) -> tuple[int, ...]:
        match = re.fullmatch(r"(\d+) passed, (\d+) failed(?:, (\d+) skipped)?", output.splitlines()[-1])
        assert match, output
        return tuple(int(number) for number in match.groups("0"))

    def test_default_run_is_unoptimized_and_omits_clippy(self) -> None:
        for variables in [{}, {"NO_NEXTEST": "yes"}]:
            self.run_script("./test.sh", **variables)
            self.assertEqual(self.calls, ["unit tests", *QUICK])
            self.assertRegex((self.home / "build").read_text(), "--profile dev .* --lib --test it$")
            self.assertRegex((self.home / "unit").read_text(), "profile dev .*sim::")

    def test_all_runs_everything_once(self) -> None:
        unlimited = self.counts(self.run_script("./test.sh", "--all"))
        self.assert_everything_ran_once(self.calls)
        self.assertNotIn("sim::", (self.home / "unit").read_text())
        self.assertRegex((self.home / "unit").read_text(), "profile test .* --test exhaustive")
        self.assertEqual(self.counts(self.run_script(*LIMITED)), unlimited)
        self.assert_everything_ran_once(self.calls)

    def test_partitions_run_everything_once(self) -> None:
        for count, options in [(2, []), (6, []), (3, ["--minutes=80"])]:
            calls = []
            for part in range(1, count + 1):
                self.run_script("./test.sh", "--all", "--partition", f"{part}/{count}", *options)
                calls += self.calls
            self.assert_everything_ran_once(calls)

    def test_empty_partition_runs_no_test(self) -> None:
        self.run_script("./test.sh", "--all", "--partition=99/99")
        self.assertEqual(self.calls, [])

    def test_required_tests_run_after_the_limit(self) -> None:
        output = self.run_script(*LIMITED, ELAPSED="4800")
        self.assertEqual(self.calls, ["clippy", "unit tests", *sorted(CORE + REQUIRED)])
        self.assertEqual(self.counts(output)[1:], (0, len(MODULES) * 48 + len(CORE) + 1))

    def test_long_task_is_skipped_if_it_cannot_finish(self) -> None:
        self.assertEqual(self.counts(self.run_script(*LIMITED, ELAPSED="3600"))[1:], (0, 1))
        self.assertNotIn("containers", self.calls)

    def test_changed_tests_run_first_and_then_related_tests(self) -> None:
        self.commit(1, "crates/backup/src/old.rs")
        self.commit(10, "crates/sequences/src/lib.rs", "Dockerfile")
        self.commit(11, "crates/node/tests/it/unlisted/part.rs")
        output = self.run_script(*LIMITED)
        self.assertEqual(self.optional_modules()[:3], ["unlisted", "containers", "sequences"])
        self.assertIn("backup::test_23 (other)", output)
        self.assert_everything_ran_once(self.calls)
        self.write(self.tree / "crates/deadlock/src/uncommitted.rs", "")
        self.run_script(*LIMITED, "--since", "HEAD")
        self.assertEqual(self.optional_modules()[0], "deadlocks")

    def test_every_group_is_first_in_turn(self) -> None:
        first = set()
        for _ in range(len(MODULES) * 2 + 2):
            self.commit(0)
            self.run_script(*LIMITED)
            first.add(self.calls[2 + len(CORE + REQUIRED)])
        self.assertEqual(len(first), len(MODULES) * 2 + 2)

    def test_failures_determine_the_exit_status(self) -> None:
        for command, name in [(["./test.sh"], QUICK[0]), (LIMITED, "released::opens"), (LIMITED, "rows::test_30")]:
            self.assertEqual(self.counts(self.run_script(*command, status=1, FAILING=name))[1:], (1, 0))
        self.run_script(*LIMITED, status=1, BROKEN_BUILD="yes")
        self.assertNotIn("every test", self.calls)

    def test_interrupted_group_skips_only_its_unfinished_tests(self) -> None:
        passed = self.counts(self.run_script(*LIMITED))[0]
        self.assertEqual(self.counts(self.run_script(*LIMITED, INTERRUPTED="rows::test_20")), (passed - 4, 0, 4))
        output = self.run_script(*LIMITED, status=1, INTERRUPTED="rows::test_20", FAILING="rows::test_03")
        self.assertEqual(self.counts(output), (passed - 5, 1, 4))

    def test_hanging_group_fails(self) -> None:
        script = self.tree / "test.sh"
        script.write_text(re.sub(r"HANG_SECONDS=\d+", "HANG_SECONDS=0", script.read_text()))
        self.assertIn("did not end", self.run_script(*LIMITED, status=1, INTERRUPTED="rows::test_20"))

    def test_ci_runs_with_any_history(self) -> None:
        self.run_script("bash", ".ci/run")
        self.assert_everything_ran_once(self.calls)
        self.commit(10, "crates/sequences/src/lib.rs")
        self.run_script("bash", ".ci/run")
        self.assertEqual(self.optional_modules()[0], "sequences")
        shutil.rmtree(self.home / ".cache")
        self.git("clone", "--quiet", "--depth=1", self.tree.as_uri(), "../shallow")
        self.tree = self.home / "shallow"
        self.run_script("bash", ".ci/run")
        self.assert_everything_ran_once(self.calls)
        shutil.rmtree(self.tree / ".git")
        self.run_script("bash", ".ci/run", status=1, FAILING="rows::test_00")
        self.assert_everything_ran_once(self.calls)

    def test_invalid_options_run_nothing(self) -> None:
        for options in [
            "--partition=1/2",
            "--minutes=5",
            "--all --partition 3/2",
            "--all --partition 0/2",
            "--all --partition",
            "--all --minutes",
            "--all --since HEAD",
            "--all --minutes 5 --since unknown",
        ]:
            self.run_script("./test.sh", *options.split(), status=2)
            self.assertEqual(self.calls, [])
