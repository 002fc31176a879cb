#!/usr/bin/env python3
"""The Helm chart loses no acknowledged commit and never creates a second cluster. Run scripts/test-kubernetes.sh.

The chart is installed once, and the scenarios run in order under a continuous banking workload. After each, the cluster
must be healthy and accept commits, and every server must have every transfer that was acknowledged.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import secrets
import shutil
import subprocess
import time
import tomllib
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from bank import SCHEMA, Bank, check_balances, query
from helm_release import CHART, NAMESPACE, NODE, CommandError, Release, get, kubectl, run
from sql import SqlError

# After the `kubectl scale` of lose_majority, Helm 4 cannot change the replicas until the release is reinstalled.
SCENARIOS = [
    "delete_primary",
    "delete_all",
    "lose_first_volume",
    "upgrade",
    "scale",
    "unknown_data",
    "replace_manually",
    "lose_majority",
    "reinstall",
    "lose_everything",
]
S3_ADDRESS = "10.244.0.1"
DEADLINE_SECONDS = 420

Result = TypeVar("Result")


class NotYet(Exception):
    """A condition that is still expected to become true."""


def require(condition: object, detail: object) -> None:
    if not condition:
        raise NotYet(detail)


def eventually(what: str, attempt: Callable[[], Result]) -> Result:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while True:
        try:
            return attempt()
        except (NotYet, SqlError, CommandError, OSError) as error:
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out waiting for {what}: {error}") from None
            time.sleep(2)


def check_templates() -> None:
    """The chart has the version of the binary, rejects invalid values, and renders its optional resources."""
    version = tomllib.loads((Path(CHART).parents[1] / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    template = ["helm", "template", CHART, "--set", "image.repository=example"]
    rendered = run(*template, "--set", "prometheus.podMonitor=true,prometheus.rules=true")
    for text in (f'image: "example:{version}"', "kind: PodMonitor", "alert: AgentDown"):
        assert text in rendered, text
    for value in ("replicas=2", "replica=5", "image.repository=", "backup.store=s3://bucket", "tls.required=false"):
        assert subprocess.run([*template, "--set", value], capture_output=True, check=False).returncode, value


def prepare_namespace() -> None:
    kubectl("create", "namespace", NAMESPACE)
    kubectl("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    kubectl("label", "node", NODE, "topology.kubernetes.io/zone=zone-a")
    credentials = ["--from-literal=AWS_ACCESS_KEY_ID=test", "--from-literal=AWS_SECRET_ACCESS_KEY=test"]
    kubectl("create", "secret", "generic", "s3", *credentials)
    kubectl("create", "secret", "generic", "backup-key", f"--from-literal=key={secrets.token_hex(32)}")
    request = urllib.request.Request(f"http://{S3_ADDRESS}:9000/backups", method="PUT")
    eventually("the bucket", lambda: urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request))


class ChartTest:
    """Each scenario is a method."""

    def __init__(self, image: str, directory: Path) -> None:
        repository, tag = image.split(":")
        values = {
            "image.repository": repository,
            "image.tag": tag,
            "image.pullPolicy": "Never",
            "resources.requests.cpu": "200m",
            "zones.enabled": True,
            "backup.store": "s3://backups/test",
            "backup.endpoint": f"http://{S3_ADDRESS}:9000",
            "backup.credentialsSecret": "s3",
            "backup.encryptionSecret": "backup-key",
        }
        self.release = Release("synapsedb", directory, values)
        self.bank = Bank("")
        self.cluster_id = ""

    def run(self, scenarios: list[str]) -> None:
        for scenario in ["install", *scenarios]:
            started, errors = time.monotonic(), len(self.bank.errors)
            print(f"{scenario}: started", flush=True)
            getattr(self, scenario)()
            self.check()
            print(
                f"{scenario}: passed in {time.monotonic() - started:.0f} s; {len(self.bank.errors) - errors} client "
                f"errors; {sum(self.bank.commits())} transfers acknowledged so far",
                flush=True,
            )
        self.bank.stop()

    def install(self) -> None:
        self.release.deploy()
        self.cluster_id = self.release.identity(0)["cluster_id"]
        self.bank.url = self.release.service_url("write")
        for statement in SCHEMA.split(";"):
            eventually("the schema", lambda statement=statement: query(self.bank.url, statement))
        self.bank.start()
        assert "zone-a" in eventually("a healthy cluster", lambda: self.release.synapsedb(0, "status"))
        assert "overrides" not in self.release.synapsedb(0, "config", "show")
        budget = ["poddisruptionbudget/synapsedb", "--for=jsonpath={.status.disruptionsAllowed}=1", "--timeout=5m"]
        kubectl("wait", *budget)

    def delete_primary(self) -> None:
        members, primary = self.members(), self.primary()
        self.release.delete_pods(primary)
        self.check()
        self.await_log(primary, f"Node {members[primary]} is in service")
        self.release.delete_pods(self.primary(), kill=True)
        assert self.members() == members

    def delete_all(self) -> None:
        members = self.members()
        self.release.delete_pods(*self.release.ordinals)
        self.check()
        # The kubelet then applies fsGroup to all files again, as some volume drivers do at every mount.
        self.release.volumes[1].chmod(0o750)
        self.release.delete_pods(*self.release.ordinals, kill=True)
        assert self.members() == members

    def lose_first_volume(self) -> None:
        before = self.members()
        self.make_primary(0)
        self.release.lose_volumes(0)
        after = self.members()
        assert after[0] not in before and after[1:] == before[1:], (before, after)

    def upgrade(self) -> None:
        """A rolling upgrade gives the Services a certificate, and preserves an operator's drain."""
        members, pods = self.members(), self.pod_ids()
        key, certificate = (self.release.directory / name for name in ("endpoint.key", "endpoint.crt"))
        subject = ["-subj", "/CN=db.example", "-addext", "subjectAltName=DNS:db.example"]
        subject += ["-addext", "basicConstraints=CA:FALSE"]
        files = ["-keyout", str(key), "-out", str(certificate)]
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, *files)
        kubectl("create", "secret", "tls", "endpoint", f"--key={key}", f"--cert={certificate}")
        self.release.synapsedb(0, "node", "drain", str(members[2]))
        self.release.deploy({"tls.existingSecret": "endpoint", "replaceLostNodes": False})
        kubectl("rollout", "status", "statefulset/synapsedb", "--timeout=10m")
        assert self.release.synapsedb(0, "node", "ls").count("drained") == 1
        self.release.synapsedb(0, "node", "resume", str(members[2]))
        assert self.members() == members and not pods & self.pod_ids()
        address = get("service", "synapsedb-write")["spec"]["clusterIP"]
        options = f"?hostaddr={address}&sslmode=verify-full&sslrootcert={certificate}"
        eventually("a verified connection", lambda: query(self.release.url("db.example") + options, "select 1"))

    def replace_manually(self) -> None:
        self.release.deploy({"replaceLostNodes": False})
        lost = self.members()[1]
        self.make_primary(0)
        self.release.lose_volumes(1)
        self.await_log(0, f"the volume of node {lost} is empty")
        assert self.raft_status()["state"]["members"][str(lost)]["status"] == "active"
        self.release.synapsedb(0, "node", "part", str(lost))

    def unknown_data(self) -> None:
        """A pod leaves a volume alone that has unknown files or a node of another cluster."""
        members = self.members()
        if 3 in self.release.volumes:
            self.release.lose_volumes(3)
        else:
            self.release.provision(3)
        data = self.release.volumes[3] / "data"
        (data / "node-9").mkdir(parents=True)
        (data / "node-9/identity.json").write_text('{"cluster_id": "another", "node": 9, "uuid": "another"}')
        self.release.deploy({"replicas": 4}, wait=False)
        self.await_log(3, "is not empty, but has no complete node")
        (data / "cluster.json").touch()
        self.await_log(3, "holds a node of cluster another")
        self.release.deploy({"replicas": 3})
        assert self.members() == members and self.release.identity(3)["node"] == 9
        shutil.rmtree(data)

    def scale(self) -> None:
        """The primary is among the surplus nodes, and a later scale-up finds a retained volume."""
        members, pods = self.members(), self.pod_ids()
        self.release.deploy({"replicas": 5})
        self.check()
        removed = self.members()[3]
        self.make_primary(4)
        self.release.deploy({"replicas": 3})
        self.check()
        self.release.deploy({"replicas": 4})
        assert self.members()[3] != removed
        assert len(list(self.release.volumes[3].glob(f"removed-node-{removed}-*/node-*/pgdata/PG_VERSION"))) == 1
        self.release.deploy({"replicas": 3})
        assert self.members() == members and self.pod_ids() == pods

    def lose_majority(self) -> None:
        """Empty pods wait for the operator, even if the record of the cluster is lost too."""
        # Transfers that only the lost majority has would be lost.
        self.bank.stop()
        self.check_transfers()
        self.release.scale(0)
        eventually("the pods to stop", lambda: require(not self.release.pods(), "a pod exists"))
        self.release.lose_volumes(0, 1)
        kubectl("patch", "configmap", "synapsedb-cluster", "--patch", '{"data": {"cluster-id": null}}')
        self.release.scale(2)
        self.stays_empty([0, 1], "waiting until all pods have started")
        self.release.scale(3)
        self.stays_empty([0, 1], f"cluster {self.cluster_id} exists")
        eventually("the recovery", lambda: self.release.synapsedb(2, "recover", "--yes"))
        self.restart_bank()

    def reinstall(self) -> None:
        members = self.members()
        self.release.uninstall()
        self.release.deploy()
        self.restart_bank()
        assert self.members() == members

    def lose_everything(self) -> None:
        """Only the operator creates another cluster, here from the backups."""
        self.bank.stop()
        eventually("a backup", lambda: self.release.synapsedb(0, "backup", "now"))
        self.release.lose_volumes(*self.release.ordinals)
        self.stays_empty(list(self.release.ordinals), f"cluster {self.cluster_id} exists")
        self.release.uninstall()
        kubectl("delete", "configmap", "synapsedb-cluster")
        self.release.deploy({"restore.from": f"s3://backups/test/{self.cluster_id}"})
        self.cluster_id = self.release.identity(0)["cluster_id"]
        self.restart_bank()

    def restart_bank(self) -> None:
        self.bank.stop()
        earlier, self.bank = self.bank, Bank(self.release.service_url("write"))
        self.bank.errors = earlier.errors
        for log, entries in zip(self.bank.acknowledged, earlier.acknowledged, strict=True):
            log.extend(entries)
        self.bank.start()

    def await_log(self, ordinal: int, text: str) -> None:
        eventually(text, lambda: require(text in self.release.log(ordinal), f"not in the log of pod {ordinal}"))

    def stays_empty(self, ordinals: list[int], reason: str) -> None:
        """Asserts that the pods have all requested membership, and that the first has then decided to wait."""

        def have_requested() -> None:
            requests = get("secret", "synapsedb-join").get("data", {})
            require(all(str(ordinal) in requests for ordinal in ordinals), requests.keys())

        def refusals() -> int:
            assert not any(self.release.identity(ordinal) for ordinal in ordinals), "an empty pod has created a node"
            return self.release.log(0).count(reason)

        eventually("the requests", have_requested)
        earlier = eventually("the log", refusals)
        eventually(reason, lambda: require(refusals() > earlier, self.release.log(0)))

    def check(self) -> None:
        self.members()
        assert {self.release.identity(ordinal)["cluster_id"] for ordinal in self.release.ordinals} == {self.cluster_id}
        before = self.bank.commits()
        eventually(
            "commits of every client",
            lambda: require(all(map(int.__gt__, self.bank.commits(), before)), self.bank.last_error),
        )
        self.check_transfers()

    def check_transfers(self) -> None:
        acknowledged = {str(entry) for log in self.bank.acknowledged for entry in list(log)}
        for url in (*self.release.server_urls(), self.release.service_url("read")):

            def is_complete(url: str = url) -> None:
                check_balances(url)
                missing = acknowledged - set(query(url, "select id from bank_ledger"))
                require(not missing, f"{len(missing)} acknowledged transfers are missing")

            eventually("all acknowledged transfers", is_complete)

    def members(self) -> list[int]:
        """Waits until the cluster is healthy and consists of the pods' nodes. Returns the node ID of each pod."""

        def healthy() -> list[int]:
            pods = self.release.pods()
            require(set(pods) == set(self.release.ordinals), f"pods {list(pods)} exist")
            for ordinal, pod in pods.items():
                containers = pod["status"].get("containerStatuses")
                require(containers and containers[0]["ready"], f"pod {ordinal} is not ready")
            self.release.synapsedb(0, "status")
            nodes = [self.release.identity(ordinal)["node"] for ordinal in self.release.ordinals]
            voters = self.raft_status()["voters"]
            require(sorted(voters) == sorted(nodes), f"the voters are {voters}, but the pods have nodes {nodes}")
            return nodes

        return eventually("a healthy cluster", healthy)

    def raft_status(self) -> Any:
        pod = f"/api/v1/namespaces/{NAMESPACE}/pods/https:synapsedb-0:8080"
        return json.loads(kubectl("get", "--raw", f"{pod}/proxy/raft/status"))

    def primary(self) -> int:
        return self.members().index(self.raft_status()["state"]["primary"])

    def make_primary(self, ordinal: int) -> None:
        def switch_over() -> None:
            if self.primary() != ordinal:
                self.release.synapsedb(0, "switchover", "--to", str(self.release.identity(ordinal)["node"]))

        eventually("a switchover", switch_over)

    def pod_ids(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.release.pods().values()}


def print_diagnostics() -> None:
    logs = ["logs", "--selector", "app.kubernetes.io/name=synapsedb", "--prefix", "--tail=40"]
    inspect = ["sh", "-c", "timeout 30 synapsedb status; timeout 30 synapsedb node ls"]
    views = [["exec", f"synapsedb-{ordinal}", "--", *inspect] for ordinal in range(3)]
    for arguments in (["get", "pods,pvc"], ["events", "--types=Warning"], logs, *views):
        subprocess.run(["kubectl", "--namespace", NAMESPACE, *arguments], check=False)
    # The logs of the agent and the server displace the messages of the pod's scripts.
    for ordinal in range(5):
        with contextlib.suppress(CommandError):
            lines = kubectl("logs", f"synapsedb-{ordinal}").splitlines()
            for line in [line for line in lines if line.startswith(("==>", "error:", "synapsedb:", "curl:"))][-25:]:
                print(f"[pod {ordinal}] {line}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--image", required=True)
    parser.add_argument("--directory", required=True, type=Path)
    parser.add_argument("--moto", required=True, help="the path of moto_server")
    parser.add_argument("scenarios", nargs="*", default=SCENARIOS)
    arguments = parser.parse_args()
    if unknown := set(arguments.scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenarios {sorted(unknown)}; choose from {SCENARIOS}")
    scenarios = sorted(arguments.scenarios, key=SCENARIOS.index)
    check_templates()
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([arguments.moto, "-H", S3_ADDRESS, "-p", "9000"], **quiet) as moto:
        try:
            prepare_namespace()
            ChartTest(arguments.image, arguments.directory).run(scenarios)
        except BaseException:
            print_diagnostics()
            raise
        finally:
            moto.kill()
    print(f"test result: {1 + len(scenarios)} passed; 0 failed")


if __name__ == "__main__":
    main()
