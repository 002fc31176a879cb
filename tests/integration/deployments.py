"""The two ways to run a cluster, each with the means to keep one process down."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

COMMAND_TIMEOUT_SECONDS = 180


def run(*command: str, check: bool = False) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=COMMAND_TIMEOUT_SECONDS, check=check
    )


def url(port: int) -> str:
    return f"postgresql://synapsedb:synapsedb@127.0.0.1:{port}/synapsedb"


class Compose:
    """The containers of docker-compose.yml. Clients connect through HAProxy."""

    read_url = url(5001)
    write_url = url(5002)
    server_urls = (url(5432), url(5433), url(5434))

    def __init__(self) -> None:
        self._manager = 1

    def synapsedb(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run("docker", "exec", f"synapsedb-manager{self._manager}", "synapsedb", *arguments)

    @contextlib.contextmanager
    def fault(self, process: str, action: str, node: int) -> Iterator[None]:
        container = f"synapsedb-{'postgres' if process == 'server' else 'manager'}{node}"
        self._manager = node % 3 + 1
        run("docker", action, container, check=True)
        try:
            yield
        finally:
            run("docker", "unpause" if action == "pause" else "start", container, check=True)


class Local:
    """A cluster of `synapsedb up --port-base`. Its processes restart automatically unless that is prevented."""

    def __init__(self, program: str, data: Path, port_base: int) -> None:
        self._program = program
        self._data = data
        self.read_url = url(port_base + 1)
        self.write_url = url(port_base + 2)
        self.server_urls = tuple(url(port_base + 31 + node) for node in (1, 2, 3))

    def synapsedb(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run(self._program, *arguments, "--data", str(self._data))

    def fault(self, process: str, action: str, node: int) -> contextlib.AbstractContextManager[None]:
        directory = self._data / f"node-{node}"
        return server_fault(directory / "pgdata", action) if process == "server" else agent_fault(directory, action)


@contextlib.contextmanager
def server_fault(pgdata: Path, action: str) -> Iterator[None]:
    postmaster = read_pid(pgdata / "postmaster.pid")
    if action == "pause":
        send(postmaster, signal.SIGSTOP)
        paused = [postmaster, *children(postmaster)]
        for pid in paused:
            send(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in paused:
                send(pid, signal.SIGCONT)
        return
    # An invalid setting makes every restart fail.
    settings = pgdata / "postgresql.conf"
    original = settings.read_text()
    settings.write_text(f"{original}\nwork_mem = 'invalid'\n")
    send(postmaster, signal.SIGINT if action == "stop" else signal.SIGKILL)
    try:
        yield
    finally:
        settings.write_text(original)


@contextlib.contextmanager
def agent_fault(directory: Path, action: str) -> Iterator[None]:
    # The supervisor starts this program instead of the agent. Its watchdog kills a paused agent.
    replacement = directory / "synapsedb.fallback"
    replacement.symlink_to(shutil.which("false") or "/bin/false")
    signals = {"stop": signal.SIGTERM, "kill": signal.SIGKILL, "pause": signal.SIGSTOP}
    send(read_pid(directory / "agent.pid"), signals[action])
    try:
        yield
    finally:
        replacement.unlink()


def read_pid(file: Path) -> int:
    return int(file.read_text().split()[0])


def children(parent: int) -> list[int]:
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(stat.read_text().rpartition(")")[2].split()[1]) == parent:
                found.append(int(stat.parent.name))
    return found


def send(pid: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)
