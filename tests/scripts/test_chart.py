"""What the Helm chart renders from common values, and which values it rejects."""

import http.server
import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
import unittest

from checkout import ROOT

DIGEST = f"sha256:{'a' * 64}"
KINDS = {
    "v1": ("ConfigMap", "Secret", "Service", "ServiceAccount"),
    "apps/v1": ("StatefulSet",),
    "policy/v1": ("PodDisruptionBudget",),
    "rbac.authorization.k8s.io/v1": ("Role", "RoleBinding"),
}


def discovery_documents() -> dict[str, object]:
    groups = []
    documents = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": groups},
    }
    for version, kinds in KINDS.items():
        group = version.rpartition("/")[0]
        if group:
            groups.append({"name": group, "versions": [{"groupVersion": version, "version": "v1"}]})
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds]
        documents[f"/apis/{version}" if group else "/api/v1"] = {"groupVersion": version, "resources": resources}
    return documents


class ApiServer(http.server.BaseHTTPRequestHandler):
    """A stand-in for the Kubernetes API server, for the template function `lookup`."""

    def do_GET(self) -> None:
        body = self.server.objects.get(self.path.partition("?")[0])
        self.send_response(200 if body else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode() if body else b"")

    def log_message(self, *arguments: object) -> None:
        pass


@unittest.skipUnless(shutil.which("helm"), "helm is missing")
class Chart(unittest.TestCase):
    def setUp(self) -> None:
        home = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, home)
        self.environment = {"PATH": os.environ["PATH"], "HOME": home}
        self.options: list[str] = []

    def render(self, values: dict[str, object], status: int = 0) -> str:
        command = ["helm", "template", "db", str(ROOT / "charts/synapsedb"), "--values", "-", *self.options]
        text = json.dumps({"image": {"repository": "example"}} | values)
        result = subprocess.run(command, input=text, capture_output=True, text=True, env=self.environment)
        self.assertEqual(result.returncode, status, result.stderr)
        return result.stderr if status else result.stdout

    def connect(self) -> dict[str, object]:
        """Makes `render` use an API server, and returns the server's objects by path."""
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), ApiServer)
        server.objects = discovery_documents()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        address = f"http://127.0.0.1:{server.server_port}"
        self.options = ["--dry-run=server", "--disable-openapi-validation", f"--kube-apiserver={address}"]
        return server.objects

    def test_upgrade_cannot_change_fixed_values(self) -> None:
        objects = self.connect()
        installed = {"replicas": 5, "storage": {"size": "1.5Gi"}}
        annotations = dict(re.findall(r'(synapsedb/\S+): "(.*)"', self.render(installed)))
        annotations |= {"meta.helm.sh/release-name": "db", "meta.helm.sh/release-namespace": "default"}
        objects["/apis/apps/v1/namespaces/default/statefulsets/db-synapsedb"] = {
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "metadata": {"annotations": annotations, "labels": {"app.kubernetes.io/managed-by": "Helm"}},
        }
        self.assertIn('replicas: "3"', self.render(installed | {"replicas": 3}))
        for name, change in {
            "storage.size": {"replicas": 3, "storage": {"size": "20Gi"}},
            "storage.className": {"storage": {"size": "1.5Gi", "className": "fast-ssd"}},
            "clusterDomain": {"clusterDomain": "example.internal"},
        }.items():
            with self.subTest(name):
                self.assertIn(f"cannot change {name}", self.render(installed | change, status=1))

    def test_image_reference_is_valid(self) -> None:
        repository = "registry.example:5000/synapsedb"
        for tag, suffix in (
            ("0123456", ":0123456"),
            (DIGEST, f"@{DIGEST}"),
            (f"1.0.0@{DIGEST}", f":1.0.0@{DIGEST}"),
        ):
            with self.subTest(tag):
                rendered = self.render({"image": {"repository": repository, "tag": tag}})
                self.assertIn(f'image: "{repository}{suffix}"', rendered)

    def test_unquoted_numeric_tag_and_url_are_rejected(self) -> None:
        self.assertIn("tag", self.render({"image": {"repository": "synapsedb", "tag": 1.0}}, status=1))
        self.assertIn("repository", self.render({"image": {"repository": "https://example/n"}}, status=1))

    def test_repository_with_a_tag_or_digest_is_rejected(self) -> None:
        for repository in ("synapsedb:1.0.0", "registry.example:5000/synapsedb:1.0.0", f"synapsedb@{DIGEST}"):
            with self.subTest(repository):
                self.assertIn("image.tag", self.render({"image": {"repository": repository}}, status=1))

    def test_pull_secrets_are_names_or_references(self) -> None:
        rendered = self.render({"image": {"repository": "example", "pullSecrets": ["first", {"name": "second"}]}})
        self.assertRegex(rendered, r'imagePullSecrets:\s+- name: "first"\s+- name: "second"\n')

    def test_hyphen_selects_volumes_without_a_class(self) -> None:
        self.assertNotIn("storageClassName", self.render({}))
        self.assertIn('storageClassName: ""', self.render({"storage": {"className": "-"}}))
        self.assertIn('storageClassName: "fast-ssd"', self.render({"storage": {"className": "fast-ssd"}}))

    def test_recovery_target_needs_a_source(self) -> None:
        self.assertIn("restore.from", self.render({"restore": {"target": "2027-01-04T08:00:00Z"}}, status=1))

    def test_condition_of_a_parent_chart_is_accepted(self) -> None:
        self.assertIn("kind: StatefulSet", self.render({"enabled": True}))
