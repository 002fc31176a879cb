"""How the first pod of the Helm chart repeats the creation of a cluster."""

import json
import shutil
import unittest

from checkout import ROOT, CheckoutTest

API = """
get_object() { cat "$HOME/${1%/*}"; }
patch_object() { cat >>"$HOME/patches"; }
"""
# Like the real command, `init` accepts an existing cluster.
SYNAPSEDB = """
[ "$1" = init ] || exit 1
[ ! -e "$SYNAPSEDB_DATA/cluster.json" ] || exit 0
mkdir -p "$SYNAPSEDB_DATA/node-1"
echo '{"cluster_id": "new", "uuid": "u"}' | tee "$SYNAPSEDB_DATA/cluster.json" >"$SYNAPSEDB_DATA/node-1/identity.json"
"""


@unittest.skipUnless(shutil.which("jq"), "jq is missing")
class VolumeScript(CheckoutTest):
    def setUp(self) -> None:
        super().setUp()
        shutil.copytree(ROOT / "docker/kubernetes", self.tree / "pod")
        objects = self.tree / "pod/objects.sh"
        objects.write_text(objects.read_text().replace("/tmp/pod", str(self.home)) + API)
        self.program("synapsedb", SYNAPSEDB)
        self.volume = self.home / "volume"
        self.write(self.volume / "creating", "")
        self.write(self.home / "configmaps", json.dumps({"data": {"replicas": "3"}}))

    def assert_creates_a_new_cluster(self) -> None:
        pod = {"CHART_NAME": "db", "CHART_DOMAIN": "test", "POD_NAME": "db-0", "POD_NAMESPACE": "default"}
        self.run_script("pod/volume.sh", SYNAPSEDB_DATA=str(self.volume / "data"), **pod)
        self.assertIn('"cluster-id": "new"', (self.home / "patches").read_text())

    def test_empty_volume_gets_only_a_data_directory(self) -> None:
        self.assert_creates_a_new_cluster()
        self.assertEqual([path.name for path in self.volume.iterdir()], ["data"])

    def test_unfinished_restore_does_not_become_the_cluster(self) -> None:
        for name in ("cluster.json", "node-1/identity.json"):
            self.write(self.volume / "data" / name, json.dumps({"cluster_id": "unfinished", "uuid": "u"}))
        self.assert_creates_a_new_cluster()
        self.assertEqual(len(list(self.volume.glob("interrupted-*/cluster.json"))), 1)
