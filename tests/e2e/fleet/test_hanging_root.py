"""Tests a real agent whose root is an sshfs mount with a stalled server."""

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    durable,
    holders,
    logged,
    running,
    signalled,
    tool,
    written,
)

pytestmark = pytest.mark.processes
SFTP_SERVER = "/usr/lib/openssh/sftp-server"


@contextmanager
def sshfs(folder: Path, at: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Mount a directory through a socket pair, and yield the server process."""
    folder.mkdir()
    at.mkdir()
    near, far = socket.socketpair()
    with near, far:
        server = subprocess.Popen([tool(SFTP_SERVER)], stdin=far, stdout=far)
        client = subprocess.Popen([tool("sshfs"), "-f", "-o", "passive", f":{folder}", at], stdin=near, stdout=near)
    try:
        while not at.is_mount():
            with pytest.raises(subprocess.TimeoutExpired):
                client.wait(0.05)
        yield server
    finally:
        server.kill()
        client.terminate()
        server.wait()
        client.wait()
        subprocess.run(["umount", "-l", str(at)], check=False, capture_output=True)


@contextmanager
def stalled(server: subprocess.Popen[bytes]) -> Iterator[None]:
    server.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        server.send_signal(signal.SIGCONT)


def accepts(fleet: LocalFleet) -> bool:
    (peer,) = (peer for peer in fleet.ask("a", "peers") if peer["node"] == "d")
    assert peer["state"] != "down"
    return bool(peer["accepting"])


@pytest.mark.ci
def test_status_safe_and_sigterm_answer_while_the_root_hangs_and_peers_send_elsewhere(tmp_path: Path) -> None:
    root = tmp_path / "mount"
    hangs = f"the root {root} does not respond: check its mount and its file server"
    with (
        sshfs(tmp_path / "export", root) as server,
        running({**HOSTS, "d": {"provider": "four", "root": str(root)}}) as fleet,
    ):
        fleet.until(lambda: accepts(fleet), "a learns that d accepts copies", GENEROUS_SECONDS)
        with stalled(server):
            disk = fleet.ask("d", "status")["disk"]
            assert (disk["accepting"], disk["trouble"]) == (False, hangs)
            fleet.until(lambda: not accepts(fleet), "a stops sending to d", GENEROUS_SECONDS)
            logged(fleet, "d", "store_failed", hangs)
            signalled(fleet, "d", signal.SIGHUP)
            logged(fleet, "d", "reloaded")
            written(fleet, "a", "models/during.pth", os.urandom(2 << 20))
            durable(fleet, "a", "model/models/during.pth")
            assert "d" not in holders(fleet, "a", "model/models/during.pth")
            assert fleet.spore("d", "safe", "--deadline", "2", check=False).returncode == 1
        logged(fleet, "d", "store_works")
        fleet.until(lambda: accepts(fleet), "d accepts copies again", GENEROUS_SECONDS)
        with stalled(server):
            assert fleet.terminate("d") == 1
