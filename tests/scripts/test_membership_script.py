"""Which membership change the primary's pod of the Helm chart performs next."""

import base64
import json
import shutil
import unittest

from checkout import ROOT, CheckoutTest

# The files in the home directory hold the Kubernetes objects and the responses of the agents.
API = """
get_object() { cat "$HOME/${1%/*}"; }
patch_object() { cat >>"$HOME/patches"; }
report() { say "$*"; }
"""
CURL = """
case ${!#} in
*/raft/status) cat "$HOME/raft" ;;
*/health) host=${!#} && host=${host#*//} && cat "$HOME/${host%%.*}" ;;
esac
"""


@unittest.skipUnless(shutil.which("jq"), "jq is missing")
class MembershipScript(CheckoutTest):
    def setUp(self) -> None:
        super().setUp()
        shutil.copytree(ROOT / "docker/kubernetes", self.tree / "pod")
        objects = self.tree / "pod/objects.sh"
        objects.write_text(objects.read_text().replace("/tmp/pod", str(self.home)) + API)
        self.program("curl", CURL)
        self.program("synapsedb", 'echo "$*" >>"$CALLS"; echo output')

    def step(self, statuses: str, primary: int = 0, empty: int | None = None, replace: str = "true") -> list[str]:
        """Returns the commands for a release of three replicas, in which pod N has node N + 1."""
        members, voters = {}, []
        for ordinal, status in enumerate(statuses.split()):
            node = ordinal + 1
            members[node] = {"status": status, "uuid": f"u{node}", "addresses": {"http": f"db-{ordinal}.test:8080"}}
            voters += [node] if status == "active" else []
            self.write(self.home / f"db-{ordinal}", json.dumps({} if ordinal == empty else {"node": node}))
        requests = {} if empty is None else {empty: base64.b64encode(b"request:1").decode()}
        data = self.home / f"volume-{primary}/data"
        for path, content in {
            self.home / "raft": {"state": {"members": members}, "voters": voters},
            self.home / "configmaps": {"data": {"replicas": "3", "ca.crt": ""}},
            self.home / "secrets": {"data": requests},
            data / f"node-{primary + 1}/identity.json": {"node": primary + 1, "cluster_id": "c"},
            data / f"node-{primary + 1}/tls/ca.crt": "",
        }.items():
            self.write(path, json.dumps(content))
        pod = {"CHART_NAME": "db", "CHART_DOMAIN": "test", "POD_NAME": f"db-{primary}", "SYNAPSEDB_DATA": str(data)}
        self.run_script("pod/members.sh", REPLACE_LOST_NODES=replace, **pod)
        return self.calls

    def test_scale_down_removes_one_node_at_a_time_and_moves_the_primary(self) -> None:
        three = "active active active"
        self.assertEqual(self.step(f"{three} active active", primary=4), ["node drain 4", "node part 4 --timeout 60"])
        self.assertEqual(self.step(f"{three} removed active", primary=4), ["node drain 5"])
        self.assertIn('"removed.u4": "4"', (self.home / "patches").read_text())
        self.assertEqual(self.step(f"{three} removed active"), ["node drain 5", "node part 5 --timeout 60"])
        self.assertEqual(self.step(f"{three} removed removed"), [])

    def test_lost_node_is_replaced(self) -> None:
        for status in ("active", "leaving"):
            self.assertEqual(self.step(f"active {status} active", empty=1), ["node part 2 --timeout 60"])
        self.assertEqual(self.step("active removed active", empty=1), ["node token --host db-1.test"])

    def test_manual_removal_is_left_to_the_operator(self) -> None:
        for status in ("active", "leaving"):
            self.assertEqual(self.step(f"active {status} active", empty=1, replace="false"), [])
        self.assertEqual(self.step("active removed active", empty=1, replace="false"), ["node token --host db-1.test"])
