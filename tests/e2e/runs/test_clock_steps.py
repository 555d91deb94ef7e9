"""The last save is the newest one after a step of the wall clock, however each save is stored."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet
from spore.hooks import shares
from tests.support.clusters.agents import HOSTS, running
from tests.support.disks.trees import write
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes
# The agent's wall clock is ahead by the seconds in a file. It also steps between the imports and the agent's start.
SITE = """
import pathlib, time
real_ns = time.time_ns
time.time_ns = lambda: real_ns() - 60 * 10**9
import node.ingest.root.wall_clock
time.time_ns = lambda: int(pathlib.Path(__file__).with_name("step").read_text()) * 10**9 + real_ns()
"""


def step_clock(site: Path, seconds: int) -> None:
    write(site / "next", str(seconds))
    (site / "next").replace(site / "step")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    write(folder / "sitecustomize.py", SITE)
    step_clock(folder, 0)
    return folder


@pytest.fixture(scope="module")
def fleet(site: Path) -> Iterator[LocalFleet]:
    with running({"a": HOSTS["a"]}, env={"PYTHONPATH": f"{site}{os.pathsep}{ROOT}"}) as cluster:
        yield cluster


def save(fleet: LocalFleet, path: Path, name: str, form: str, step_seconds: int) -> None:
    """Store a directory whose files have the times of the stepped clock."""
    for number in range(1_000 if form == "snapshot" else 1):
        write(path / f"{number}.bin", os.urandom(8))
    time.sleep(0.02)  # save times are rounded to milliseconds
    now_ns = time.time_ns() + step_seconds * 10**9
    for each in (*path.iterdir(), path):
        os.utime(each, ns=(now_ns, now_ns))
    directory = fleet.nodes["a"].folder
    if form == "share":
        shares._as_one_share(1, path, f"checkpoint/{name}", "a", directory)
    else:
        spore.put(path, kind="checkpoint", name=name, directory=directory)
    assert fleet.ask("a", "where", name=f"checkpoint/{name}").get("stream", False) == (form != "archive")


@pytest.mark.main
@pytest.mark.parametrize("step_seconds", [0, -120, 120])
def test_the_last_save_is_the_newest(fleet: LocalFleet, site: Path, tmp_path: Path, step_seconds: int) -> None:
    step_clock(site, step_seconds)
    for letter, form in zip("edcba", ["share", "archive", "snapshot", "archive", "share"], strict=True):
        name = f"run{step_seconds}/{letter}"
        save(fleet, tmp_path / letter, name, form, step_seconds)
        assert fleet.ask("a", "latest", glob=f"checkpoint/run{step_seconds}/*")["name"] == f"checkpoint/{name}"


@pytest.mark.parametrize("form", ["archive", "snapshot", "share"])
def test_a_save_keeps_its_time_from_before_a_suspend(fleet: LocalFleet, site: Path, tmp_path: Path, form: str) -> None:
    step_clock(site, 0)
    save(fleet, tmp_path / "b", f"{form}/b", "archive", 0)
    step_clock(site, 3600)  # the monotonic clock stops during a suspend
    save(fleet, tmp_path / "a", f"{form}/a", form, 0)
    assert fleet.ask("a", "latest", glob=f"checkpoint/{form}/*")["name"] == f"checkpoint/{form}/a"
