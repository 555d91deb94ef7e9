"""`spore service` and `--start`: the unit file, the systemctl calls, and starting a cluster of three nodes."""

import os
import re
import shlex
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import jinja2
import pytest
import yaml

from node.cli.demo.local_fleet import ROUTING, free_ports
from node.commands.workflows import lifecycle, systemctl, systemd, systemd_unit
from storage.mounts import Mount
from tests.support.clusters import agents
from tests.support.components.command_line import spore, until
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

ROLE = ROOT / "deploy/ansible/roles/spore_agent"
OWN = {"Description", "User", "ExecStart", "RequiresMountsFor"}  # specific to one installation
# The role's sandbox, and the user and directories that the role creates.
LEFT_OUT = re.compile(
    r"Protect|Private|Restrict|SystemCall|ProcSubset|CapabilityBoundingSet|NoNewPrivileges|LockPersonality|"
    r"MemoryDenyWriteExecute|RemoveIPC|KeyringMode|ReadWritePaths|(State|Logs|Runtime)Directory|Group"
)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A data directory whose name needs quoting in a unit file, and a fake systemd that records its calls."""
    folder = tmp_path / 'my "100%" $node'
    assert spore("init", folder, "--node", "a", "--address", "127.0.0.1").exit_code == 0
    (tmp_path / "bin").mkdir()
    for name in ("systemctl", "loginctl", "journalctl"):
        script = f'echo {name} "$@" >> "{tmp_path}/told"; case "$*" in *Result*) echo success;; *$FAILS*) exit 1;; esac'
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    monkeypatch.setenv("FAILS", "nothing")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("SPORE_DIR", str(folder))
    monkeypatch.setattr(systemctl, "BOOTED", tmp_path)
    monkeypatch.setattr(systemd_unit, "SYSTEM_FOLDER", tmp_path / "system")
    return folder


def settings(text: str) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))


@pytest.mark.main
def test_the_unit_matches_the_ansible_role_except_for_the_sandbox(node: Path) -> None:
    from node.config import load_fleet

    environment = jinja2.Environment(trim_blocks=True)
    environment.filters |= {"quote": shlex.quote, "regex_replace": lambda text, old, new: re.sub(old, new, text)}
    environment.tests["match"] = lambda text, pattern: bool(re.match(pattern, text))
    flush_seconds = load_fleet(node / "distributed_hosts.yaml").flush_seconds("a")
    stated = yaml.safe_load((ROLE / "defaults/main.yml").read_text())
    stated |= {"spore_root": "/data", "spore_agent_root": "/data", "spore_flush_seconds": flush_seconds}
    role = settings(environment.from_string((ROLE / "templates/spore.service.j2").read_text()).render(stated))
    ours = settings(spore("service", "show", "--system").stdout)
    assert set(ours) >= OWN
    assert {name: said for name, said in ours.items() if name not in OWN} == {
        name: said for name, said in role.items() if name not in OWN and not LEFT_OUT.match(name)
    }


@pytest.mark.system
@pytest.mark.parametrize("whose", ["--system", "--user"])
def test_the_unit_passes_systemd_analyze(node: Path, tmp_path: Path, whose: str) -> None:
    text = spore("service", "show", whose).stdout
    assert settings(text)["ExecStart"].endswith(f' agent "{tmp_path}/my \\"100%%\\" $$node"')
    (tmp_path / "spore.service").write_text(text)
    command = [agents.tool("systemd-analyze"), "verify", "--man=no", str(tmp_path / "spore.service")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "spore" in line]) == (0, [])


@pytest.mark.main
def test_a_unit_is_installed_and_removed(node: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unit = tmp_path / "config/systemd/user/spore.service"
    monkeypatch.setenv("FAILS", "enable-linger")
    monkeypatch.setattr(systemd, "user_name", lambda user: "ada")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hush")
    installed = spore("service", "install", "--user")
    assert ("AWS_SECRET_ACCESS_KEY" in installed.stdout, "hush" in installed.stdout) == (True, False)
    assert (installed.exit_code, unit.read_text()) == (0, spore("service", "show", "--user").stdout)
    assert "sudo loginctl enable-linger ada" in installed.stdout
    assert spore("service", "remove", "--user").exit_code == 0
    assert (unit.exists(), (node / "identity").is_dir()) == (False, True)
    verbs = re.findall(r"^systemctl --user (?!show)(\S+)", (tmp_path / "told").read_text(), re.MULTILINE)
    assert verbs == ["daemon-reload", "enable", "restart", "disable", "daemon-reload", "reset-failed"]
    assert "there is no" in spore("service", "remove", "--user").stdout


def test_the_lifecycle_commands_use_the_installed_unit(
    node: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert spore("service", "install", "--user", "--name", "second").exit_code == 0
    monkeypatch.setenv("FAILS", "start second")
    assert "systemd could not start second.service" in spore("start").stderr
    assert not (node / "agent.pid").exists()
    assert spore("stop").exit_code == 0
    assert "--no-ask-password stop second.service" in (tmp_path / "told").read_text()
    assert lifecycle.log_command(node, 5, follow=False)[:4] == ["journalctl", "--user", "-u", "second"]

    role = tmp_path / "system/spore.service"
    role.parent.mkdir()
    role.write_text(f"# Ansible managed\n[Service]\nExecStart=/opt/spore/current/bin/spore agent {tmp_path}/managed\n")
    assert spore("init", tmp_path / "managed", "--node", "a", "--address", "127.0.0.1").exit_code == 0
    assert systemctl.installed_unit(tmp_path / "managed") == systemd_unit.Unit("spore", system=True)
    assert "remove.yml" in spore("leave", tmp_path / "managed").stderr
    assert systemctl.installed_unit(tmp_path) is None


def test_a_rejected_install_changes_nothing(node: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(*words: str | Path) -> str:
        result = spore("service", *words, "--user")
        assert result.exit_code == 2
        return agents.one_sentence(result.stderr)

    unit = tmp_path / "config/systemd/user/spore.service"
    unit.parent.mkdir(parents=True)
    for text, says in (
        ("# Ansible managed\n", "was not written by"),
        (f"{systemd_unit.MARK}/srv/b\n", "node at /srv/b"),
    ):
        unit.write_text(text)
        assert says in refused("install")
        assert unit.read_text() == text
    unit.write_text("[Unit]\n")
    assert "was not written by" in refused("remove")
    unit.unlink()
    assert "there is no node" in refused("install", "--dir", tmp_path / "none")
    assert "not a valid unit name" in refused("install", "--name", "../x")
    assert "without special characters" in refused("install", "--dir", node.rename(tmp_path / "a\nb"))
    (tmp_path / "a\nb").rename(node)
    monkeypatch.setenv("FAILS", "show-environment")
    assert "no systemd user manager" in refused("install")
    monkeypatch.setattr(systemctl, "BOOTED", tmp_path / "none")
    assert "systemd is not running" in refused("install")
    assert list(unit.parent.iterdir()) == []


# --- `--start` ---


@pytest.fixture
def folders(tmp_path: Path) -> Iterator[dict[str, Path]]:
    """The data directories of three nodes, whose agents are stopped after the test."""
    places = {name: tmp_path / name for name in "abc"}
    yield places
    for place in places.values():
        with suppress(FileNotFoundError, ProcessLookupError):
            process = int((place / "agent.pid").read_text())
            if str(place).encode() in Path(f"/proc/{process}/cmdline").read_bytes():
                os.kill(process, signal.SIGKILL)


def hosts_file(folder: Path, ports: dict[str, int]) -> None:
    """Write a hosts file like that of `init --host`, but on loopback and independent of this machine's free space."""
    hosts = {name: {"address": f"127.0.0.1:{port}", "listen": f"127.0.0.1:{port}"} for name, port in ports.items()}
    hosts["a"] |= {"issuer": True}  # type: ignore[dict-item]
    folder.mkdir()
    content = {"cluster": "fleet", "hosts": hosts, "sync_routing": {**ROUTING, **agents.ROUTING}}
    (folder / "distributed_hosts.yaml").write_text(yaml.safe_dump(content))


@pytest.mark.processes
def test_one_command_per_machine_starts_a_cluster_of_three(
    folders: dict[str, Path], node: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts_file(folders["a"], dict(zip("abc", free_ports(3), strict=True)))
    begun = agents.spore("init", folders["a"], "--node", "a", "--start")
    lines = [shlex.split(line)[1:] for line in begun.stdout.splitlines() if line.startswith("  spore join")]
    assert [words[2:] for words in lines] == [["--node", name, "--start"] for name in "bc"], begun.stderr
    for words in lines:
        assert agents.spore(*words, "--dir", folders[words[3]]).returncode == 0
    (tmp_path / "best.pth").write_bytes(b"weights")
    monkeypatch.setenv("SPORE_DIR", str(folders["a"]))
    assert spore("put", tmp_path / "best.pth", "--kind", "model", "--wait", "2", "--timeout", "90").exit_code == 0
    until(lambda: spore().stderr.startswith("all is well on a of fleet: 3 nodes up"))

    process = (folders["a"] / "agent.pid").read_text()
    (folders["a"] / "agent.pid").write_text("1\n")  # as if something else had started the agent
    assert f"as process {process.strip()}; stop it first" in spore("service", "install", "--user").stderr
    (folders["a"] / "agent.pid").write_text(process)
    assert spore("service", "install", "--user").exit_code == 0
    assert spore("status").exit_code == 3  # the agent was stopped, and the fake systemd starts nothing


@pytest.mark.processes
def test_an_agent_that_cannot_start_says_why(folders: dict[str, Path]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        hosts_file(folders["a"], {"a": port})
        begun = agents.spore("init", folders["a"], "--node", "a", "--start")
    assert (begun.returncode, str(port) in agents.one_sentence(begun.stderr)) == (3, True)


def test_the_token_of_start_has_the_address_towards_the_other_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.commands.workflows.create_cluster._own_address", lambda: "203.0.113.7")
    monkeypatch.setattr("node.cli.cmd.init.start_agent", lambda place, peers_seconds: 1)
    monkeypatch.setattr("node.cli.cmd.init._print_joins", lambda *_: None)
    for name, options, address in (("old", [], "203.0.113.7:7946"), ("new", ["--start"], "127.0.0.1:7946")):
        assert spore("init", tmp_path / name, "--node", "a", "--host", "b=127.0.0.2:7000", *options).exit_code == 0
        assert (
            yaml.safe_load((tmp_path / name / "distributed_hosts.yaml").read_text())["hosts"]["a"]["address"] == address
        )


@pytest.mark.parametrize("point", ["/nfs", "/lambda/nfs/my-volume", "/.mnt/é x"])
def test_a_shared_volume_starts_the_system_unit(node: Path, monkeypatch: pytest.MonkeyPatch, point: str) -> None:
    monkeypatch.setattr(systemd_unit, "mount_at", lambda path: Mount(point, "nfs4"))
    escape = [agents.tool("systemd-escape"), "--path", "--suffix=mount", point]
    mount_unit = subprocess.check_output(escape, text=True).strip()
    assert settings(spore("service", "show", "--system").stdout)["WantedBy"] == f"multi-user.target {mount_unit}"
