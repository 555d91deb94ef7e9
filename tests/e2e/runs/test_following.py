"""`spore restore --follow` with real agents and a real TensorBoard."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TextIO
from unittest.mock import Mock
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest

from node.cli.demo.local_fleet import LocalFleet, free_ports
from node.commands.restore.following import Follower
from node.commands.restore.workflow import Restored
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.guest_tokens import guest_token
from tests.support.clusters.jobs import below, saves
from tests.support.clusters.rented import ROOT, SPORE, TRAINER_PYTHON, Machine
from tests.support.disks.trees import files_of, write
from tests.support.programs.layouts import LAYOUTS
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.system
TENSORBOARD = TRAINER_PYTHON.parents[1] / "tensorboard/bin"
# Logs each step that appears as a file in `steps`, and keeps its event file open.
TRAINER = """
import pathlib, sys, time
from tensorboard.summary import Writer
outputs = pathlib.Path(sys.argv[1])
writer = Writer(str(outputs / "logs"))
while True:
    for step in outputs.parent.glob("steps/*"):
        writer.add_scalar("loss", 1.0, int(step.name))
        writer.flush()
        step.unlink()
        print("logged", step.name, flush=True)
    time.sleep(0.05)
"""


@contextmanager
def following(data: Path, *words: object, stop: int = signal.SIGTERM, notes: TextIO | None = None) -> Iterator[None]:
    command = [*SPORE, "restore", "--follow", "--dir", str(data), *map(str, words)]
    process = LocalFleet.popen(
        command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=sys.stdout, stderr=notes or sys.stderr
    )
    try:
        yield
    finally:
        process.send_signal(stop)
        code = process.wait(GENEROUS_SECONDS)
    assert code == 0


@contextmanager
def tensorboard(folder: Path, *options: str) -> Iterator[str]:
    assert TENSORBOARD.exists(), "`make test-system` installs TensorBoard, with tests/setup/trainers.sh"
    (port,) = free_ports(1)
    command = [TENSORBOARD / "tensorboard", f"--logdir={folder}", "--host=127.0.0.1", f"--port={port}", *options]
    with subprocess.Popen(command, env=os.environ | {"TMPDIR": str(folder.parent), "NO_GCE_CHECK": "true"}) as process:
        try:
            yield f"http://127.0.0.1:{port}/data"
        finally:
            process.terminate()


def fetched(url: str) -> Any:
    with suppress(OSError):
        try:
            with build_opener(ProxyHandler({})).open(url, timeout=GENEROUS_SECONDS) as response:
                return json.load(response)
        except HTTPError as error:
            error.close()  # it holds the response open
    return []


def log_and_see(machine: Machine, url: str, step: int) -> None:
    def is_shown() -> bool:
        assert fetched(f"{url}/runs") in ([], ["exp-1/logs"])
        points = fetched(f"{url}/plugin/scalars/scalars?run=exp-1/logs&tag=loss")
        return [point[1] for point in points] == list(range(step + 1))

    write(machine.outputs.parent / f"steps/{step}")
    machine.heard(f"logged {step}\n")
    began = time.monotonic()
    machine.until(is_shown, f"TensorBoard shows step {step}")
    print(f"step {step} appeared after {time.monotonic() - began:.1f} s")


def has(folder: Path, files: dict[str, bytes]) -> None:
    def is_equal() -> bool:
        with suppress(OSError):
            return files_of(folder) == files and not list(folder.glob(".spore-*"))
        return False

    Machine.until(is_equal, f"{folder} has only {sorted(files)}")


@pytest.mark.main
@pytest.mark.parametrize(
    ("seconds", "points", "loads_fast"), [(1, 2, "false"), pytest.param(5, 6, "true", marks=pytest.mark.soak)]
)
def test_tensorboard_at_home_shows_every_point_across_a_move(
    tmp_path: Path, seconds: int, points: int, loads_fast: str
) -> None:
    """Five seconds is the default of both intervals."""
    curves = tmp_path / "curves"
    with (
        running({"a": {}}, snapshot_seconds_min=seconds) as fleet,
        following(fleet.nodes["a"].folder, "exp-*", curves, "--only", "*tfevents*"),
        tensorboard(curves, f"--reload_interval={seconds}", f"--load_fast={loads_fast}") as url,
    ):
        token = guest_token(fleet, "--write", "exp-*")
        for number in range(2):
            with Machine(tmp_path / "gpu") as machine:
                machine.join(token, f"gpu{number}")
                machine.start("exp-1", [TENSORBOARD / "python", "-c", TRAINER, machine.outputs])
                for step in range(number * points, (number + 1) * points):
                    log_and_see(machine, url, step)
                machine.process.terminate()
                machine.wait()
    assert [path.partition("/events")[0] for path in files_of(curves)] == ["exp-1/logs"] * 2


def save(machine: Machine, name: str, text: str, *options: object) -> None:
    machine.env["TEXT"] = text
    script = ["sh", "-c", "cd $0; rm -f result-*; printf $TEXT > result-$TEXT; printf $TEXT >> a.log", machine.outputs]
    assert machine.run(name, script, "--again", *options) == 0, machine.said()


def test_a_copy_outlasts_a_restart_of_the_agent_and_the_deletion_of_its_run(tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    with running({"a": {}}) as fleet, following(fleet.nodes["a"].folder, "exp", copy, stop=signal.SIGINT):
        token = guest_token(fleet, "--write", "exp*")
        with Machine(tmp_path / "gpu") as machine:
            save(machine.join(token, "gpu1"), "exp", "1")
            has(copy, {"result-1": b"1", "a.log": b"1"})
            assert machine.spore("restore", "exp", machine.outputs, "--follow") == 2
        fleet.kill("a")
        fleet.start("a")
        with Machine(tmp_path / "gpu") as machine:
            save(machine.join(token, "gpu2"), "exp", "2")
            has(copy, {"result-2": b"2", "a.log": b"12"})
            fleet.until(
                lambda: fleet.spore("a", "rm", "watch/exp", "--yes", check=False).returncode == 0, "it is deleted"
            )
        other = write(tmp_path / "other/a.log", "new").parent
        fleet.spore("a", "watch", str(other), "--name", "exp")
        fleet.until(lambda: list(copy.glob(".spore-aside/*/result-2")), "the deleted run's files are set aside")


def test_runs_are_followed_without_a_cluster(tmp_path: Path) -> None:
    volume = tmp_path / "volume"
    said = tmp_path / "said"
    with said.open("w") as notes, following(tmp_path / "data", "exp-*", tmp_path / "copy", "--to", volume, notes=notes):
        Machine.until(lambda: "waiting" in said.read_text(), "it waits for the first run")
        for log in ("1", "12"):
            with Machine(tmp_path / "gpu") as machine:
                save(machine, "exp-1", log[-1], "--to", volume)
                assert machine.spore("restore", "exp-1", volume / "in", "--to", volume) == 2
            has(tmp_path / "copy/exp-1", {f"result-{log[-1]}": log[-1].encode(), "a.log": log.encode()})
    assert not list(tmp_path.glob("data/runs/*"))


@pytest.mark.soak
def test_a_bucket_is_followed(store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    to = ("--to", f"{store.new_bucket()}/runs")
    for name, value in store.env.items():
        monkeypatch.setenv(name, value)
    with following(tmp_path / "data", "exp-*", tmp_path / "copy", *to):
        for log in ("1", "12"):
            with Machine(tmp_path / "gpu", store.env) as machine:
                save(machine, "exp-1", log[-1], *to)
            has(tmp_path / "copy/exp-1", {f"result-{log[-1]}": log[-1].encode(), "a.log": log.encode()})


def test_a_glob_does_not_write_to_a_hidden_directory(tmp_path: Path) -> None:
    with running({"a": {}}) as fleet:
        for name in (".git", "exp"):
            fleet.spore("a", "watch", str(write(tmp_path / f"source{name}/config").parent), "--name", name)
        fleet.until(lambda: all(row["snapshot"] for row in fleet.ask("a", "watches")), "both have a snapshot")
        for pattern, expected in (("*", "exp"), (".g*", ".git")):
            restore = Mock()
            Follower(fleet.nodes["a"].folder, pattern, tmp_path / "copy", restore, Mock(), print, print).poll()
            restore.assert_called_once_with(expected, tmp_path / "copy" / expected)


def test_a_snapshot_with_an_unreadable_path_is_restored_only_once(tmp_path: Path) -> None:
    with running({"a": {}}) as fleet:
        fleet.spore("a", "watch", str(write(tmp_path / "source/config").parent), "--name", "exp")
        fleet.until(lambda: fleet.ask("a", "watches")[0]["snapshot"], "it has a snapshot")
        restore = Mock(return_value=Restored("exp", "1", 0, "a", 1, 1, "", None, unreadable={"model.pt": "is private"}))
        follower = Follower(fleet.nodes["a"].folder, "exp", tmp_path / "copy", restore, Mock(), print, print)
        follower.poll()
        follower.poll()
        restore.assert_called_once()


@pytest.mark.slow
def test_the_saves_of_several_hosts_do_not_pile_up(tmp_path: Path) -> None:
    with (
        running({"home": {}, "a": {"ephemeral": True}, "b": {"ephemeral": True}}) as fleet,
        Machine(tmp_path / "a", {"SPORE_DIR": str(fleet.nodes["a"].folder)}) as first,
        Machine(tmp_path / "b", {"SPORE_DIR": str(fleet.nodes["b"].folder)}) as second,
        following(fleet.nodes["home"].folder, "job", tmp_path / "copy"),
    ):
        for step in ("step-100", "step-200"):
            shares = [below(step, share) for share in LAYOUTS["DCP"].shares()]
            shares[0]["log.txt"] = step.encode()
            saves([first, second], "job", shares)
            has(tmp_path / "copy", shares[1] | shares[0])
