"""What `scripts/release.sh` and `scripts/package.sh` include, and where they write it."""

import shutil
import tarfile
import unittest

from checkout import ROOT, CheckoutTest

BINARY = """#!/bin/bash
case $1 in
version) echo "synapsedb $(sed -n 's/^version = "\\(.*\\)"/\\1/p' "$HOME/tree/Cargo.toml")" ;;
man) install -D /dev/null "$2/synapsedb.1" ;;
esac
"""
CONTENTS = ".dockerignore Dockerfile LICENSE README.md docker-compose.node4.yml docker-compose.yml"


@unittest.skipUnless(shutil.which("dpkg-deb"), "dpkg is missing")
class ReleaseScript(CheckoutTest):
    def setUp(self) -> None:
        super().setUp()
        for name in (*CONTENTS.split(), "scripts/package.sh", "scripts/release.sh"):
            shutil.copy(ROOT / name, self.tree / name)
        for name in ("charts", "config", "docker", "monitoring", "packaging"):
            shutil.copytree(ROOT / name, self.tree / name, symlinks=True, ignore=shutil.ignore_patterns("bin"))
        self.write(self.tree / "docs/index.md", "")
        self.write(self.home / "my build/synapsedb", BINARY)
        self.program("strip", '[ "$1" != -o ] || cp "$3" "$2"')
        self.program("objdump", "echo ' GLIBC_2.34'")

    def release(self, output: str) -> set[str]:
        """Returns the paths in the tarball."""
        self.run_script("scripts/release.sh", "--no-image", "--binary", "../my build/synapsedb", "--output", output)
        self.run_script("env", "--chdir", output, "sha256sum", "--check", "SHA256SUMS")
        with tarfile.open(next((self.tree / output).glob("*-linux-*"))) as archive:
            return {name.partition("/")[2] for name in archive.getnames()}

    def test_tarball_omits_untracked_files(self) -> None:
        without_git = self.release("../first files")
        self.assertLessEqual({"bin/synapsedb", ".env", "charts/synapsedb/files/alerts.yml"}, without_git)
        self.run_script("sh", "-c", "git init && git add .")
        for name in ("docker/production.password", "docker/earlier.tar.gz", "charts/synapsedb/my-values.yaml"):
            self.write(self.tree / name, "")
        self.assertEqual(self.release("../second files"), without_git)

    def test_package_paths_are_relative_to_the_current_directory(self) -> None:
        self.run_script("env", "--chdir", "../my build", "../tree/scripts/package.sh", "./synapsedb", "new files")
        self.assertEqual(len(list(self.home.glob("my build/new files/*.deb"))), 1)
