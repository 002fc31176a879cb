"""A temporary copy of the top-level scripts, in which stand-ins replace the build and the installation of packages."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COPIED = [
    ".ci/run",
    ".gitignore",
    "Cargo.lock",
    "Cargo.toml",
    "scripts/fetch-release.sh",
    "scripts/prepare.sh",
    "scripts/test-selection.sh",
    "start.sh",
    "test.sh",
]
NO_INSTALLATION = """
packaged_major() { :; }
prepare_postgres() { :; }
prepare_build() { :; }
prepare_rust() { [ -z "${NO_RUST:-}" ] || die 'Rust is needed'; }
"""


class CheckoutTest(unittest.TestCase):
    """Provides the copy in `tree`. Stand-ins append their arguments to the file `$CALLS`."""

    def setUp(self) -> None:
        self.home = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.home)
        self.tree = self.home / "tree"
        for name in COPIED:
            self.write(self.tree / name, (ROOT / name).read_text())
        with (self.tree / "scripts/prepare.sh").open("a") as file:
            file.write(NO_INSTALLATION)
        self.environment = {
            "PATH": f"{self.home}/programs:{os.environ['PATH']}",
            "HOME": str(self.home),
            "CALLS": str(self.home / "calls"),
            "no_proxy": "127.0.0.1",
        }

    def write(self, path: Path, text: str) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def program(self, name: str, body: str) -> None:
        self.write(self.home / "programs" / name, f"#!/bin/bash\n{body}\n")

    def run_script(self, *command: str, status: int = 0, **variables: str) -> str:
        """Returns the output of a command in `tree`, and resets `calls` to those of this command."""
        calls = self.home / "calls"
        calls.write_text("")
        result = subprocess.run(
            command,
            cwd=self.tree,
            env=self.environment | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.assertEqual(result.returncode, status, result.stdout)
        self.calls = calls.read_text().splitlines()
        return result.stdout
