"""`spore invite` manages SSH tunnels, and warns of what would fail on a rented machine."""

import json
import os
import re
import shlex
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.agent.api.service import ROUTES
from node.cli.demo.local_fleet import LocalFleet, free_ports
from tests.support.clusters.agents import running
from tests.support.components.command_line import spore
from tests.support.servers.sshd import Sshd, sshd_in

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def home() -> Iterator[LocalFleet]:
    with running({"a": {}}) as fleet:
        yield fleet


@pytest.fixture
def sshd(home: LocalFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sshd]:
    """Yield the server of `-F config gpu`. That entry has settings for interactive use, which a tunnel must ignore."""
    monkeypatch.setenv("SPORE_DIR", str(home.nodes["a"].folder))
    monkeypatch.chdir(tmp_path)
    with sshd_in(tmp_path) as server:
        Path("known").write_text(f"[127.0.0.1]:{server.port} {server.host_key}\n")
        Path("config").write_text(
            f"HostName 127.0.0.1\nPort {server.port}\nIdentityFile {server.key}\nUserKnownHostsFile {tmp_path}/known\n"
            f"RemoteCommand false\nRequestTTY force\nControlPersist 1m\nExitOnForwardFailure yes\n"
            f"LocalForward 127.0.0.1:{server.port} 127.0.0.1:{server.port}\n"
        )
        yield server


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.main
def test_a_tunnel_lasts_until_it_is_closed(home: LocalFleet, sshd: Sshd) -> None:
    def becomes(state: str) -> None:
        home.until(lambda: f"gpu has been {state}" in spore("status").stdout, f"the tunnel is {state}")
        assert listens(port) == (state == "up")

    (port,) = free_ports(1)
    for _ in range(2):
        invited = spore("invite", "--ssh", "-F config gpu", "--tunnel-port", port)
        assert invited.exit_code == 0, invited.output
    assert spore("invite", "--ssh", "-F missing gpu").exit_code == 1
    becomes("up")
    Path("authorized").rename("away")
    sshd.kill_sessions()
    becomes("down")
    assert "spore invite --close gpu" in spore("doctor").stdout
    Path("away").rename("authorized")
    becomes("up")
    home.kill("a")
    home.until(lambda: not listens(port), "ssh has ended with the agent")
    home.start("a")
    becomes("up")
    assert [spore("invite", "--close", "gpu").exit_code for _ in range(2)] == [0, 1]
    home.until(lambda: not listens(port), "the port is closed")
    assert json.loads((home.nodes["a"].folder / "identity/ssh_tunnels.json").read_text()) == []


@pytest.mark.parametrize(
    ("file", "prefix", "said"),
    [
        ("authorized", "no-port-forwarding ", "AllowTcpForwarding"),
        ("authorized", "#", "Permission denied"),
        ("known", "#", "Host key verification failed"),
    ],
)
def test_a_failed_tunnel_gives_no_line(home: LocalFleet, sshd: Sshd, file: str, prefix: str, said: str) -> None:
    Path(file).write_text(prefix + Path(file).read_text())
    invited = spore("invite", "--ssh", "-F config gpu")
    assert (invited.exit_code, invited.stdout) == (1, "")
    assert said in invited.stderr
    assert home.ask("a", "status")["ssh_tunnels"] == []


def test_other_users_cannot_make_the_agent_run_ssh(home: LocalFleet, sshd: Sshd) -> None:
    assert all(ROUTES[command].owners_only for command in ("open_ssh_tunnel", "close_ssh_tunnel"))
    assert spore("invite", "--ssh", "-F config gpu", "--tunnel-port", *free_ports(1)).exit_code == 0
    home.kill("a")
    (home.nodes["a"].folder / "identity/ssh_tunnels.json").chmod(0o660)
    home.start("a")
    assert home.ask("a", "status")["ssh_tunnels"] == []


def test_only_unmatched_names_get_a_warning(home: LocalFleet, tmp_path: Path) -> None:
    directory = ("--dir", home.nodes["a"].folder)
    home.ask("a", "put", kind="model", name="v1/best.pth", size=0)
    assert spore("watch", tmp_path, "--name", "code", *directory).exit_code == 0
    names = ("code", "code/*", "cod", "model", "v1/", "model/v1/best.pth", "best.pth", "game/*")
    said = spore("invite", "--guest", *(f"--read={name}" for name in names), *directory).stderr
    assert re.findall(r"--read (\S+) matches nothing", said) == ["cod", "best.pth", "game/*"]
    assert spore("unwatch", "code", *directory).exit_code == 0


@pytest.mark.parametrize(("used", "stores"), [(75, []), (88, ["only 2.0 GiB more"]), (92, ["nothing"])])
def test_a_full_home_gets_a_warning(
    home: LocalFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, used: int, stores: list[str]
) -> None:
    disk = os.statvfs_result((4096, 1 << 30, 100, 100 - used, 100 - used, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: disk)
    monkeypatch.delenv("SPORE_SYNC_MAX_DISK_USAGE", raising=False)
    said = spore("init", tmp_path, "--node", "a").stderr + spore("invite", "--dir", tmp_path).stderr
    assert re.findall("will store (.*) for", said) == stores * 2
    for remedy in re.findall("`spore (config set .*)`", said):
        changed = spore(*shlex.split(remedy), "--dir", home.nodes["a"].folder)
        assert changed.exit_code == 0, changed.output
        home.until(lambda: home.ask("a", "status")["disk"]["cap_percent"] > used, "the cap has changed")
