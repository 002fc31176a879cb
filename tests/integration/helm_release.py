"""A release of the Helm chart on the Kubernetes of scripts/kubernetes-node.sh."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

CHART = str(Path(__file__).parents[2] / "charts/synapsedb")
NAMESPACE = "databases"
NODE = "kubernetes-test"
DELETION_SECONDS = 600


class CommandError(Exception):
    """A command has failed."""


def run(*command: str, stdin: str = "") -> str:
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if result.returncode:
        raise CommandError(f"{' '.join(command)}: {result.stdout}{result.stderr}")
    return result.stdout


def kubectl(*arguments: str, stdin: str = "") -> str:
    return run("kubectl", "--namespace", NAMESPACE, *arguments, stdin=stdin)


def get(*arguments: str) -> Any:
    return json.loads(kubectl("get", *arguments, "--output", "json"))


class Release:
    """Its pods are identified by their ordinals."""

    def __init__(self, name: str, directory: Path, values: dict[str, object]) -> None:
        self.name = name
        self.directory = directory
        self.values = {"replicas": 3, **values}
        self.volumes: dict[int, Path] = {}

    @property
    def ordinals(self) -> range:
        return range(int(str(self.values["replicas"])))

    def deploy(self, values: dict[str, object] | None = None, wait: bool = True) -> None:
        """Installs or upgrades the release."""
        self.values.update(values or {})
        for ordinal in set(self.ordinals) - set(self.volumes):
            self.provision(ordinal)
        options = [f"--set-json={key}={json.dumps(value)}" for key, value in self.values.items()]
        options += ["--wait", "--timeout", "10m"] if wait else []
        run("helm", "upgrade", "--install", self.name, CHART, "--namespace", NAMESPACE, *options)

    def uninstall(self) -> None:
        run("helm", "uninstall", self.name, "--namespace", NAMESPACE)
        kubectl("wait", "--for=delete", "pod", "--selector", f"app.kubernetes.io/instance={self.name}", "--timeout=10m")

    def provision(self, ordinal: int) -> None:
        """Creates an empty local volume for a pod's next claim."""
        path = self.volumes[ordinal] = Path(tempfile.mkdtemp(prefix="volume-", dir=self.directory))
        on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}
        specification = {
            "capacity": {"storage": "10Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "claimRef": {"namespace": NAMESPACE, "name": f"data-{self.pod(ordinal)}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        }
        volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"generateName": "volume-"}}
        kubectl("create", "--filename", "-", stdin=json.dumps({**volume, "spec": specification}))

    def lose_volumes(self, *ordinals: int) -> None:
        """Kills the pods before they can drain, and replaces their volumes with empty ones."""
        lost = [self.volumes[ordinal] for ordinal in ordinals]
        claims = [f"data-{self.pod(ordinal)}" for ordinal in ordinals]
        kubectl("delete", "pvc", *claims, "--wait=false")
        for ordinal in ordinals:
            self.provision(ordinal)
        self.delete_pods(*ordinals, kill=True)
        for path in lost:
            shutil.rmtree(path)

    def delete_pods(self, *ordinals: int, kill: bool = False) -> None:
        options = ["--grace-period=1"] if kill else []
        deleted = {pod["metadata"]["uid"] for ordinal, pod in self.pods().items() if ordinal in ordinals}
        # The wait of kubectl can miss a deletion if a new pod takes the name.
        kubectl("delete", "pod", *map(self.pod, ordinals), "--ignore-not-found", "--wait=false", *options)
        deadline = time.monotonic() + DELETION_SECONDS
        while deleted & {pod["metadata"]["uid"] for pod in self.pods().values()}:
            if time.monotonic() > deadline:
                raise TimeoutError(f"pods {ordinals} have not stopped")
            time.sleep(0.5)

    def scale(self, pods: int) -> None:
        """Changes the number of pods, but not the number of members."""
        kubectl("scale", "statefulset", self.name, f"--replicas={pods}")

    def pod(self, ordinal: int) -> str:
        return f"{self.name}-{ordinal}"

    def pods(self) -> dict[int, Any]:
        pods = get("pods", "--selector", f"app.kubernetes.io/instance={self.name}")["items"]
        return {int(pod["metadata"]["name"].rpartition("-")[2]): pod for pod in pods}

    def log(self, ordinal: int) -> str:
        return kubectl("logs", self.pod(ordinal))

    def synapsedb(self, ordinal: int, *arguments: str) -> str:
        return kubectl("exec", self.pod(ordinal), "--", "synapsedb", *arguments)

    def identity(self, ordinal: int) -> Any:
        """The identity of the node on a pod's volume, or None."""
        files = list(self.volumes[ordinal].glob("data/node-*/identity.json"))
        return json.loads(files[0].read_text()) if files else None

    def service_url(self, endpoint: str) -> str:
        return self.url(get("service", f"{self.name}-{endpoint}")["spec"]["clusterIP"])

    def server_urls(self) -> tuple[str, ...]:
        return tuple(self.url(pod["status"]["podIP"]) for pod in self.pods().values())

    def url(self, address: str) -> str:
        secret = get("secret", str(self.values.get("auth.existingSecret", f"{self.name}-password")))
        return f"postgresql://synapsedb:{base64.b64decode(secret['data']['password']).decode()}@{address}/synapsedb"
