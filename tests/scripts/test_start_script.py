"""Which binary `start.sh` installs, and which release files it rejects."""

import functools
import hashlib
import http.server
import io
import os
import re
import tarfile
import threading

from checkout import ROOT, CheckoutTest

NAME = "synapsedb-1.0.0-linux-amd64.tar.gz"
UP = "up --detach"

# The file `running` holds the kind of build that the cluster runs.
BINARY = """#!/bin/bash
case $1 in
version) echo 'synapsedb 1.0.0 KIND build' ;;
status) cat "$HOME/running" ;;
up) echo "KIND $*" >>"$CALLS"; [ -e "$HOME/running" ] || echo 'KIND build' >"$HOME/running" ;;
update) echo "KIND $*" >>"$CALLS"; [ -z "$FAILING" ] && echo 'KIND build' >"$HOME/running" ;;
esac
"""
CARGO = """
echo build >>"$CALLS"
case "$*" in *--release*) directory=release kind=fast ;; *) directory=debug kind=unoptimized ;; esac
sed "s/KIND/$kind/g" "$HOME/binary" | install -D /dev/stdin "target/$directory/synapsedb"
"""


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *arguments: object) -> None:
        pass


class StartScript(CheckoutTest):
    def setUp(self) -> None:
        super().setUp()
        self.write(self.home / "binary", BINARY)
        self.program("cargo", CARGO)
        self.program("docker", 'echo docker >>"$CALLS"; exit 1')
        (self.tree / "crates").mkdir()
        self.files = self.home / "release files"
        self.files.mkdir()
        self.tarball = str(self.files / NAME)
        self.checksum = self.publish(BINARY.replace("KIND", "released"))

    def publish(self, binary: str, member: str = "synapsedb-1.0.0/bin/synapsedb") -> str:
        with tarfile.open(self.tarball, "w:gz") as archive:
            entry = tarfile.TarInfo(member)
            entry.size = len(binary)
            archive.addfile(entry, io.BytesIO(binary.encode()))
        checksum = hashlib.sha256((self.files / NAME).read_bytes()).hexdigest()
        (self.files / "SHA256SUMS").write_text(f"{'0' * 64}  {NAME}.other\r\n{checksum}  {NAME}\r\n")
        return checksum

    def assert_rejected(self, message: str, *options: str) -> None:
        self.assertIn(message, self.run_script("./start.sh", *options, status=1))
        self.assertEqual(self.calls, [])
        self.assertEqual(list(self.tree.glob("target/prebuilt/*")) + list(self.tree.glob("bin/*")), [])

    def test_cluster_moves_from_the_quick_build_to_the_optimized_build(self) -> None:
        self.assertRegex(self.run_script("./start.sh", "--quick", "--data=a b"), r"takes about \d+ minutes")
        self.assertEqual(self.calls, ["build", f"unoptimized {UP} --data a b"])
        self.run_script("./start.sh", "--quick")
        self.assertEqual(self.calls, [f"unoptimized {UP}"])
        self.assertRegex(self.run_script("./start.sh", status=1, FAILING="yes"), r"takes about \d+ minutes")
        self.assertEqual(self.calls, ["build", f"fast {UP}", "fast update run"])
        self.run_script("./start.sh", "--data", "a b")
        self.assertEqual(self.calls, [f"fast {UP} --data a b", "fast update run --data a b"])
        self.run_script("./start.sh", "--quick")
        self.assertEqual(self.calls, [f"fast {UP}"])

    def test_unknown_option_is_rejected_before_the_build(self) -> None:
        self.assert_rejected('unknown option "--quik"', "--quik")
        self.assert_rejected('unknown option "--node"', "--quick", "--node=3")
        self.run_script("./start.sh", "--nodes=1", "--no-sample", "--zone", "a")
        self.assertEqual(self.calls, ["build", f"fast {UP} --nodes=1 --no-sample --zone a"])

    def test_stray_argument_is_rejected_before_the_build(self) -> None:
        self.assert_rejected('unknown option "-q"', "-q")
        self.assert_rejected('unexpected argument "status"', "status")
        self.assert_rejected('unexpected argument "other.tar.gz"', "--release", self.tarball, "other.tar.gz")
        self.assert_rejected("--nodes needs a value", "--nodes")

    def test_image_build_needs_the_tarball_in_its_context(self) -> None:
        step = re.search(r"^RUN (if .*RELEASE_TARBALL.*)", (ROOT / "Dockerfile").read_text().replace("\\\n", ""), re.M)
        command = ("sh", "-c", step[1].replace("/out/", f"{self.home}/out/"))
        (self.tree / "docker").mkdir()
        for path in (f"{self.home}/missing/{NAME}", f"dist/{NAME}"):
            self.assertIn("build context", self.run_script(*command, status=1, RELEASE_TARBALL=path))
        os.rename(self.tarball, self.tree / "docker" / NAME)
        self.run_script(*command, RELEASE_TARBALL=NAME, RELEASE_SHA256=self.checksum)
        self.assertTrue((self.home / "out/synapsedb").exists())

    def test_detach_is_passed_once(self) -> None:
        for option in ("--detach", "-d"):
            self.run_script("./start.sh", option)
            self.assertEqual(self.calls[-1], f"fast {UP}")

    def test_data_directory_is_relative_to_the_working_directory(self) -> None:
        self.run_script("./start.sh", "--data=~/db")
        self.assertEqual(self.calls, ["build", f"fast {UP} --data {self.home}/db"])
        elsewhere = ("bash", "-c", "cd .. && tree/start.sh --data db")
        self.run_script(*elsewhere)
        self.assertEqual(self.calls, [f"fast {UP} --data {self.home}/db"])
        self.write(self.tree / "db/cluster.json", "{}")
        self.run_script(*elsewhere)
        self.assertEqual(self.calls, [f"fast {UP} --data db"])

    def test_option_without_a_valid_value_is_rejected_before_the_build(self) -> None:
        self.assert_rejected("--data needs a value", "--data", "--quick")
        self.assert_rejected("--nodes needs a value", "--nodes", "--quick")
        self.assert_rejected("--nodes needs a number", "--nodes", "three")

    def test_script_runs_under_sh_and_through_a_link_in_another_directory(self) -> None:
        (self.home / "link").symlink_to(self.tree / "start.sh")
        self.run_script("bash", "-c", "cd .. && sh link --bin-dir pg/bin")
        self.assertEqual(self.calls, ["build", f"fast {UP} --bin-dir {self.home}/pg/bin"])

    def test_link_of_an_earlier_version_is_replaced_without_changing_its_target(self) -> None:
        self.run_script("./start.sh")
        optimized, installed = self.tree / "target/release/synapsedb", self.tree / "bin/synapsedb"
        installed.unlink()
        installed.symlink_to(optimized)
        os.utime(optimized, (0, 0))
        self.run_script("./start.sh", "--quick")
        self.assertFalse(installed.is_symlink())
        self.assertIn("fast", optimized.read_text())

    def test_release_is_used_again_without_rust(self) -> None:
        self.run_script("./start.sh", "--release", f"../release files/{NAME}", "--nodes", "1", NO_RUST="yes")
        self.assertEqual(self.calls, [f"released {UP} --nodes 1"])
        self.run_script("./start.sh", NO_RUST="yes")
        self.assertEqual(self.calls, [f"released {UP}"])

    def test_release_is_downloaded(self) -> None:
        handler = functools.partial(QuietHandler, directory=str(self.files))
        server = http.server.HTTPServer(("127.0.0.1", 0), handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        url = f"http://127.0.0.1:{server.server_port}/{NAME}"
        self.assert_rejected("could not fetch", "--release", f"{url}.missing")
        with_login = url.replace("//", "//user:secret@")
        self.assertNotIn("secret", self.run_script("./start.sh", "--release", f"{with_login}.missing", status=1))
        self.assert_rejected("checksum mismatch", "--release", url, "--sha256", "0" * 64)
        self.run_script("./start.sh", f"--release={url}?download=a/b")
        self.assertEqual(self.calls, [f"released {UP}"])

    def test_release_needs_a_matching_checksum(self) -> None:
        sums = self.files / "SHA256SUMS"
        self.assert_rejected("invalid SHA-256", "--release", self.tarball, "--sha256", "abc")
        sums.write_text(f"{'0' * 64}  {NAME}\n")
        self.assert_rejected("checksum mismatch", "--release", self.tarball)
        sums.write_text(f"{self.checksum}  other.tar.gz\n")
        self.assert_rejected("does not list", "--release", self.tarball)
        sums.unlink()
        self.assert_rejected("SHA256SUMS", "--release", self.tarball)
        self.run_script("./start.sh", "--release", self.tarball, "--sha256", self.checksum.upper())

    def test_common_checksum_formats_are_accepted(self) -> None:
        digest = self.checksum
        for line in (f"{digest}  ./{NAME}", f"{digest} *a b/{NAME}", f"SHA256 ({NAME}) = {digest}"):
            with self.subTest(line):
                (self.files / "SHA256SUMS").write_text(f"{'0' * 64}  old-{NAME}\n{line}\n")
                self.run_script("./start.sh", "--release", self.tarball)
        for checksum in (f"sha256:{digest}", f"{digest}  {NAME}"):
            with self.subTest(checksum):
                self.run_script("./start.sh", "--release", self.tarball, "--sha256", checksum)

    def test_release_path_can_start_with_a_tilde(self) -> None:
        self.run_script("./start.sh", f"--release=~/release files/{NAME}")

    def test_release_needs_a_binary_that_runs(self) -> None:
        self.publish("", member="manifest.json")
        self.assert_rejected("could not extract", "--release", self.tarball)
        self.publish("\x7fELF\0 of another architecture")
        self.assert_rejected("does not run on this host", "--release", self.tarball)

    def test_invalid_options_change_nothing(self) -> None:
        self.assert_rejected("needs a value", "--release")
        self.assert_rejected("requires --release", "--sha256", self.checksum)
        self.assert_rejected("cannot be combined", "--quick", "--release", self.tarball)
        self.assert_rejected("cannot be combined", "--quick", "--docker")
        self.assert_rejected("unsupported URL", "--release", f"file://{NAME}")
