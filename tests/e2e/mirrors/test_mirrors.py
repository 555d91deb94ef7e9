"""Tests `spore mirror`, `mirrors` and `fetch` with real agents and a real sshd."""

import getpass
import json
import os
import shutil
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from node.base.ipc.address import SOCKET_NAME
from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from node.copying.mirror import tunnels
from node.copying.mirror.addresses import Address
from node.copying.mirror.connection import connect
from node.copying.mirror.endpoint.channel import ChannelBrokenError
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    durable,
    logged,
    one_sentence,
    running,
    signalled,
    spore,
    started,
    written,
)
from tests.support.components.mirrors import git, live, read, ssh_command, until_equal, workspace, write
from tests.support.servers.sshd import sshd_in

pytestmark = pytest.mark.processes
HOSTS = {"gpu-1": {}, "gpu-2": {}, "desk": {"address": None, "excluded": True}}


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running(HOSTS, min_copies=1) as made:
        yield made


@pytest.fixture(autouse=True)
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return write(tmp_path / "my proj", {"train.py": b"one", "lib/net.py": b"two"})


def until(fleet: LocalFleet, condition: Callable[[], Any]) -> Any:
    return fleet.until(condition, "the condition holds", GENEROUS_SECONDS)


def mirrors(fleet: LocalFleet, node: str, *arguments: str) -> list[dict[str, Any]]:
    return json.loads(fleet.spore(node, "mirrors", *arguments, "--json").stdout)["mirrors"]


def states(fleet: LocalFleet, node: str) -> dict[str, str]:
    return {row["host"]: row["state"] for mirror in mirrors(fleet, node) for row in mirror["destinations"]}


def test_a_trailing_slash_mirrors_the_contents_and_the_remote_node_names_the_writer(
    fleet: LocalFleet, source: Path
) -> None:
    there = workspace(fleet, "gpu-1") / "a:b"
    dry = fleet.spore("desk", "mirror", str(source), "gpu-1:~/a\\:b", "--dry-run")
    assert f"→ gpu-1:{there}/my proj\n" in dry.stdout
    assert "3 new, 6 B" in dry.stdout
    assert not there.exists()
    assert json.loads(fleet.spore("desk", "mirror", f"{source}/", "GPU-*:a:b", "--once", "--json").stdout)["equal"]
    assert read(there) == read(workspace(fleet, "gpu-2") / "a:b") == read(source)
    logged(fleet, "gpu-1", "mirror_written", f"{getpass.getuser()}@desk wrote in {there}")


@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        (["mirror", "missing", "gpu-1:"], 2, "there is no directory or file 'missing'"),
        (["mirror", "{}", "gpu-1"], 2, "write NODE:PATH"),
        (["mirror", "{}", "gpu-9:x"], 2, "no node gpu-9"),
        (["mirror", "{}", "gpu-1:../identity", "--background"], 2, "is outside the workspace"),
        (["mirror", "{}", "tpu-*:x", "--once"], 1, "no node matches tpu-*"),
        (["mirror", "{}", "gpu-1:none", "--once", "--exclude", "*"], 1, "all its files are ignored"),
        (["mirror", "{}", "gpu-1:x", "--limit", "fast"], 2, "--limit"),
        (["fetch", "gpu-1:../identity", "{}"], 2, "is outside the workspace"),
        (["fetch", "gpu-1:missing", "{}"], 2, "No such file"),
        (["mirrors", "stop", "nothing"], 1, "there is no mirror nothing"),
    ],
)
def test_an_impossible_mirror_fails_with_a_one_line_error(
    fleet: LocalFleet, source: Path, words: list[str], code: int, says: str
) -> None:
    done = fleet.spore("desk", *(word.format(source) for word in words), check=False)
    assert (done.returncode, says in one_sentence(done.stderr)) == (code, True), done.stderr
    assert mirrors(fleet, "desk") == []


@pytest.mark.ci
def test_saves_moves_modes_rules_and_a_checkout_are_mirrored_as_they_happen(fleet: LocalFleet, source: Path) -> None:
    places = [workspace(fleet, node) / "live" for node in ("gpu-1", "gpu-2")]
    for command in ("init -b main", "add .", "commit -m one", "checkout -b other", "mv lib net", "commit -m two"):
        git(source, *command.split())
    with live(fleet, "desk", f"{source}/", "gpu-*:live", "--reconcile", "1h") as process:
        until_equal(fleet, source, *places)
        git(places[0], "status")
        git(source, "checkout", "main")
        until_equal(fleet, source, *places)
        assert git(places[0], "status", "--short", "--branch") == "## main\n"
        shutil.rmtree(source / ".git")
        write(source, {"train.py.tmp": b"saved", "empty": None}).joinpath("train.py.tmp").rename(source / "train.py")
        (source / "lib").rename(source / "moved")
        until_equal(fleet, source, *places)
        write(source, {"moved/a/b/c": b"deep"}).joinpath("empty").rmdir()
        until_equal(fleet, source, *places)
        write(source, {".gitignore": b"*.log", "run.log": b"stays"}).joinpath("train.py").chmod(0o755)
        until(fleet, lambda: os.access(places[1] / "train.py", os.X_OK))
        assert not (places[1] / "run.log").exists()
        write(source, {".gitignore": b""})
        until_equal(fleet, source, *places)
        assert mirrors(fleet, "desk", "stop") == []
        assert process.wait(GENEROUS_SECONDS) == 0


def test_constant_edits_starve_no_file_and_files_deleted_remotely_are_restored(fleet: LocalFleet, source: Path) -> None:
    there = workspace(fleet, "gpu-1") / "busy"
    with live(fleet, "desk", f"{source}/", "gpu-1:busy", "--debounce", "0.5", "--reconcile", "0.3"):
        until_equal(fleet, source, there)
        (there / "train.py").unlink()
        until_equal(fleet, source, there)
        there.rename(there.with_name("gone"))
        until_equal(fleet, source, there)
        until(fleet, lambda: write(source, {"build.o": os.urandom(8)}) and (there / "build.o").exists())


def test_an_outbound_only_node_can_be_mirrored_to_and_fetched_from(fleet: LocalFleet, source: Path) -> None:
    write(source, {"large": os.urandom(3 << 20)})
    fleet.spore("gpu-1", "mirror", str(source), "desk:", "--once")
    for asker in ("gpu-2", "desk"):
        fleet.spore(asker, "fetch", "desk:my proj", str(source.parent / asker))
        assert read(source.parent / asker / "my proj") == read(source)
    again = json.loads(fleet.spore("gpu-2", "fetch", "desk:my proj", str(source.parent / "gpu-2"), "--json").stdout)
    assert again["destinations"][0]["bytes"] < 3_000
    fleet.spore("gpu-2", "fetch", "desk:my proj/", str(source.parent / "some"), "--exclude", "lar*")
    assert read(source.parent / "some").keys() == read(source).keys() - {"large"}


def test_mirrors_leave_connections_free_for_artifacts(fleet: LocalFleet) -> None:
    with ExitStack() as stack:
        with pytest.raises(ChannelBrokenError, match="mirrors already"):  # noqa: PT012 - earlier tunnels may not have ended yet
            for _ in range(tunnels.SERVED_MAX + 1):
                stack.enter_context(connect(Address("gpu-2", ""), fleet.nodes["gpu-1"].folder))
        written(fleet, "gpu-1", "models/best.pth", os.urandom(300_000))
        assert durable(fleet, "gpu-1", "model/models/best.pth")["copies"] == 2
    until(fleet, lambda: not psutil.Process(fleet.nodes["gpu-2"].process.pid).children())


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be another user")
def test_a_member_of_the_agents_group_has_only_guest_access(fleet: LocalFleet) -> None:
    for folder in (fleet.folder, fleet.nodes["gpu-1"].folder):
        folder.chmod(0o750)
    write(workspace(fleet, "gpu-2"), {"secret": b"1"}).joinpath("secret").chmod(0o600)
    os.seteuid(54_321)
    try:
        with Client(fleet.nodes["gpu-1"].folder) as client, pytest.raises(CommandError, match="your own rights"):
            client.ask("tunnel", node="gpu-1")
        with (
            connect(Address("gpu-2", ""), fleet.nodes["gpu-1"].folder) as channel,
            pytest.raises(Exception, match="private"),
        ):
            channel.open({"do": "send", "path": "secret"})
    finally:
        os.seteuid(0)


def test_a_background_mirror_survives_restarts_reboots_and_pauses_and_follows_the_hosts_file(source: Path) -> None:
    shared = source.parent / "shared"
    hosts = {**HOSTS, "gpu-2": {"ephemeral": True}}
    with running(hosts, only=("gpu-1", "desk"), allowed_paths={"s": {"path": str(shared), "writable": True}}) as fleet:
        places = [workspace(fleet, node) / "my proj" for node in ("gpu-1", "gpu-2")]
        try:
            fleet.spore("desk", "mirror", str(source), "gpu-*:", "--background")
            assert read(places[0]) == read(source)
            assert "runs already" in fleet.spore("desk", "mirror", str(source), "gpu-*:", check=False).stderr
            fleet.start("gpu-2")
            until_equal(fleet, source, *places)

            mirrors(fleet, "desk", "pause")
            until(fleet, lambda: set(states(fleet, "desk").values()) == {"paused"})
            write(source, {"train.py": b"paused"})
            until(fleet, lambda: mirrors(fleet, "desk")[0]["destinations"][0]["pending"])
            assert read(places[0])["train.py"] == b"one"
            fleet.kill("gpu-1")
            (mirror,) = mirrors(fleet, "desk", "resume")
            until(fleet, lambda: states(fleet, "desk") == {"gpu-1": "away", "gpu-2": "equal"})

            os.kill(mirror["pid"], signal.SIGKILL)
            fleet.kill("desk")
            until(fleet, lambda: mirrors(fleet, "desk")[0]["state"] == "ended")
            shutil.rmtree(write(source, {"train.py": b"rebooted"}) / "lib")
            started(fleet, "desk", "gpu-1")
            until_equal(fleet, source, *places)
        finally:
            mirrors(fleet, "desk", "stop")

        with live(fleet, "desk", f"{source}/", f"gpu-*:{shared}"):  # both nodes write to one directory, as on NFS
            until(fleet, lambda: states(fleet, "desk") == {"gpu-1": "equal", "gpu-2": "equal"})
            until_equal(fleet, write(source, {"train.py": b"shared"}), shared)
            (fleet.nodes["gpu-2"].folder / "distributed_hosts.yaml").write_text(fleet.hosts_file(allowed_paths={}))
            signalled(fleet, "gpu-2", signal.SIGHUP)
            until(fleet, lambda: states(fleet, "desk") == {"gpu-1": "equal", "gpu-2": "refused"})
            fleet.ask("gpu-1", "revoke", node="desk")
            until(fleet, lambda: states(fleet, "desk")["gpu-1"] == "away")


@pytest.mark.main
def test_a_laptop_joins_with_one_command_and_stores_no_replicas(fleet: LocalFleet, source: Path) -> None:
    token, folder = fleet.ask("gpu-1", "token", ttl_seconds=600, ephemeral=True)["token"], source.parent / "l"
    try:
        assert spore("join", token, folder, "--node", "laptop", "--laptop").returncode == 0
        assert spore("mirror", f"{source}/", "gpu-1:laptop", "--once", "--dir", folder).returncode == 0
        assert read(workspace(fleet, "gpu-1") / "laptop") == read(source)
        name = "model/models/for-all.pth"
        written(fleet, "gpu-1", "models/for-all.pth", b"weights")
        durable(fleet, "gpu-1", name)
        (row,) = until(
            fleet,
            lambda: [row for row in fleet.ask("gpu-1", "delivery", name=name)["nodes"] if row["node"] == "laptop"],
        )
        assert "excluded" in row["why"]
    finally:
        with suppress(OSError), socket.socket(socket.AF_UNIX) as sock:
            sock.connect(str(folder / SOCKET_NAME))
            # the first field is the pid
            os.kill(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED), signal.SIGKILL)


def test_over_ssh_neither_side_needs_an_agent(source: Path) -> None:
    there, back = source.parent / "$(echo it's) `here`", source.parent / "back"
    place = f"{getpass.getuser()}@127.0.0.1:{there}/"
    with sshd_in(source.parent / "sshd") as sshd:
        options = ("--ssh", ssh_command(sshd), "--dir", source.parent / "no-node")
        key = (sshd.folder / "authorized").read_text()
        (sshd.folder / "authorized").write_text(f'command="echo Welcome; eval $SSH_ORIGINAL_COMMAND" {key}')
        assert spore("mirror", f"{source}/", place, "--once", *options).returncode == 0
        assert spore("fetch", place, back, *options).returncode == 0
        assert read(there) == read(back) == read(source)
        (sshd.folder / "authorized").write_text(f'command="PATH=/none; eval $SSH_ORIGINAL_COMMAND" {key}')
        assert "has no python3" in one_sentence(spore("fetch", place, back, *options).stderr)
        config = write(source.parent, {"config": b"RemoteCommand tmux attach\nRequestTTY force\n"}) / "config"
        ssh = ssh_command(sshd).replace("/dev/null", str(config))
        done = spore("fetch", f"{place}*.py", back / "globbed", "--ssh", ssh, "--remote-python", sys.executable)
        assert read(back / "globbed") == {"train.py": b"one"}, done.stderr
    away = spore("mirror", source, place, "--once", *options)
    assert (away.returncode, "Connection refused" in one_sentence(away.stderr)) == (1, True)


def test_safe_reports_files_that_a_job_wrote_into_a_mirror(source: Path) -> None:
    with running({"a": {}, "b": {}}, min_copies=1) as pair:
        pair.spore("a", "mirror", f"{source}/", "b:proj", "--once")
        pair.spore("b", "safe")
        write(workspace(pair, "b"), {"proj/out/best.pt": b"weights"})
        said = pair.spore("b", "safe", check=False)
        assert (said.returncode, "workspace/proj/out/best.pt" in said.stdout) == (1, True)
        pair.spore("b", "safe", "--ignore", "workspace/*")
        write(source, {"out/best.pt": b"other weights"})
        kept = pair.spore("a", "mirror", f"{source}/", "b:proj", "--once").stdout.partition("kept as ")[2].strip()
        said = pair.spore("b", "safe", check=False)
        assert (said.returncode, kept in said.stdout, Path(kept).read_bytes()) == (1, True, b"weights")
