"""Tests simulated clusters in which half the nodes run the released core, and the conversion of values between
versions.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import make_dataclass
from enum import IntEnum
from pathlib import Path
from random import Random
from types import ModuleType
from typing import Any

import pytest

from protocol import effects, events, messages, values
from protocol.fleet import Fleet, Host, Kind
from protocol.wire import codec as wire
from simulations import Case, run
from simulations.compat.released import PACKAGE, ReleasedBlobStore, ReleasedCore, released
from simulations.compat.value_mapping import UnknownClassError, ValueMapper
from simulations.engine.disks import LocalDisk, StoreDisk
from simulations.engine.manifest import MemoryCatalog
from simulations.scenarios import build_case
from tests.support.paths import ROOT

pytestmark = [pytest.mark.system, pytest.mark.release("upgrades")]

SEEDS, CHUNK = 8, 4
RECORD = values.Record("model/a", 7, "a", bytes(32), bytes(32), 5, state=values.State.EXPIRED, meta=(("later", 1),))
HOLDING = values.Holding("a", bytes(16), bytes(32), 9)


@pytest.mark.slow(cases=["5", "1"])
@pytest.mark.parametrize("first", range(1, SEEDS + 1, CHUNK))
def test_a_half_upgraded_cluster_violates_no_guarantee(first: int) -> None:
    for seed in range(first, first + CHUNK):
        report = run("half-upgraded", seed=seed)
        assert report.violations == (), report.reproduce
        assert (report.coverage, report.accepted > 0) == (1.0, True)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(633, id="a node that has not met the older ones cannot tell who knows folders"),
        pytest.param(644, id="both halves drop a version that has a name of its own, however few have its bytes"),
    ],
)
@pytest.mark.usefixtures("public_rentals")
def test_a_seed_that_once_found_a_bug_still_passes(seed: int) -> None:
    assert run("half-upgraded", seed=seed).violations == ()


@pytest.mark.ci
def test_every_second_node_runs_the_released_core() -> None:
    world = build_case(Case("half-upgraded", nodes=8))
    world.start()
    world.schedule.run_until(1_000)
    cores = [node.core for node in world.nodes.values()]
    old = [core for core in cores if isinstance(core, ReleasedCore)]
    assert (len(old), len(cores)) == (4, 8)
    assert {type(core.members).__module__ for core in old} == {f"{PACKAGE}.membership"}


@pytest.mark.ci
def test_the_released_core_uses_no_current_code() -> None:
    released()
    modules = [module for name, module in sys.modules.items() if name.partition(".")[0] == PACKAGE]
    homes = {str(getattr(value, "__module__", "")) for module in modules for value in vars(module).values()}
    assert f"{PACKAGE}.values" in homes
    assert [home for home in homes if home.partition(".")[0] == "protocol"] == []


# --- conversion between versions ---


@pytest.mark.ci
@pytest.mark.parametrize(
    "value",
    [
        events.Put(1, "model/a", bytes(32), bytes(32), 5, 0o644, effects.Inline(b"bytes"), known=False),
        events.Boot((effects.Entry(RECORD, effects.Inline(b"")),), 7),
        events.Scanned(1, ((RECORD, (HOLDING,)),), last=True),
        effects.Commit(3, values.Batch(values.Rows((RECORD,), (HOLDING,), (values.Member("a", 1),)))),
        effects.Send("b", messages.RowsMessage(values.Rows((RECORD,), (HOLDING,)), backlog=True)),
        Fleet("cluster", kinds=(Kind("model"),), hosts={"a": Host("a", overrides={"min_copies": 3})}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_survives_a_round_trip(value: Any) -> None:
    there = released().out(value)
    assert type(there).__module__.startswith(f"{PACKAGE}.")
    assert released().back(there) == value


@pytest.mark.ci
def test_a_message_is_converted_by_the_codecs_of_both_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    frames: list[bytes] = []
    crossing = ValueMapper("protocol", PACKAGE)
    monkeypatch.setattr(crossing, "_encode", lambda message: frames.append(wire.encode(message)) or frames[-1])
    crossing(events.Received("a", messages.Goodbye("it is late")))
    assert frames == [wire.encode(messages.Goodbye("it is late"))]


@pytest.fixture
def versions() -> Iterator[tuple[ModuleType, ModuleType]]:
    """Yield two versions of a module of values. The later one adds a field and a class, and moves another class."""
    made = []
    for name in ("earlier", "later"):
        for module in ("", ".wire", ".messages", ".values", ".effects"):
            sys.modules[name + module] = ModuleType(name + module)
        sys.modules[f"{name}.wire"].__dict__.update(encode=bytes, decode=bytes)
        sys.modules[f"{name}.messages"].__dict__.update(Message=int | str)
        made.append(sys.modules[f"{name}.values"])
    earlier, later = made
    put(earlier, "Row", [("name", str)])
    put(later, "Row", [("name", str), ("more", int, 5)])
    put(earlier, "Moved", [("rows", tuple)])
    put(sys.modules["later.effects"], "Moved", [("rows", tuple)])
    put(later, "Added", [])
    for module, state in ((earlier, "GONE"), (later, "LIVE GONE")):
        module.__dict__["State"] = IntEnum("State", state, module=module.__name__)
    yield earlier, later
    for module in [name for name in sys.modules if name.partition(".")[0] in ("earlier", "later")]:
        del sys.modules[module]


def put(module: ModuleType, name: str, fields: list[Any]) -> None:
    setattr(module, name, make_dataclass(name, fields, frozen=True, namespace={"__module__": module.__name__}))


@pytest.mark.ci
def test_a_field_that_the_other_version_lacks_is_dropped_and_gets_its_default_on_the_way_back(versions: Any) -> None:
    earlier, later = versions
    there = ValueMapper("later", "earlier")(later.Row("a", more=9))
    assert there == earlier.Row("a")
    assert ValueMapper("earlier", "later")(there) == later.Row("a", more=5)


@pytest.mark.ci
def test_a_moved_class_is_found_and_an_enum_member_is_matched_by_name(versions: Any) -> None:
    earlier, later = versions
    there = ValueMapper("earlier", "later")(earlier.Moved((earlier.Row("a"), earlier.State.GONE)))
    assert type(there).__module__ == "later.effects"
    assert there.rows == (later.Row("a"), later.State.GONE)


@pytest.mark.ci
def test_a_class_that_the_other_version_lacks_is_reported(versions: Any) -> None:
    with pytest.raises(UnknownClassError, match="earlier has no Added"):
        ValueMapper("later", "earlier")(versions[1].Added())


@pytest.mark.ci
def test_input_unknown_to_the_released_agent_never_reaches_its_core() -> None:
    catalog = MemoryCatalog("cluster", "a")
    core = ReleasedCore("a", bytes(16), Fleet("cluster", hosts={"a": Host("a")}), catalog, Random(1), 1)
    core.handle(events.Boot((), 0), 1_000)
    later = make_dataclass("Later", [])()
    assert core.handle(later, 2_000) == []


# --- files ---


@pytest.mark.ci
def test_the_released_agent_ingests_an_unknown_file_before_replacing_it() -> None:
    fleet = Fleet("cluster", hosts={"a": Host("a")})
    disk, store = LocalDisk(MemoryCatalog("cluster", "a")), StoreDisk(bytes(16), False, 1 << 40)
    blobstore = ReleasedBlobStore("a", store, disk, fleet.routing_for("a"), Random(1))
    store.write("models/a", b"u" * 32, 3, 0).users = True
    blobstore.reserve("b", 1, (values.OfferItem(RECORD),))
    assert blobstore.write(RECORD, values.ChunkRange(0, 1))
    work = blobstore.rename((effects.Publication(RECORD, "models/a"),), 0)
    assert (work.renamed, work.local) == ([], [("models/a", RECORD)])
    assert store.files["models/a"].digest == b"u" * 32


@pytest.mark.ci
@pytest.mark.usefixtures("public_rentals")
def test_the_first_writer_counts_as_a_holder_when_a_released_node_puts_the_same_content() -> None:
    report = run("half-upgraded", seed=586739710743)
    assert (report.violations, report.lost) == ((), 0)


# --- without git history ---


def test_without_git_history_the_scenario_fails_with_a_one_line_error(tmp_path: Path) -> None:
    for package in ("protocol", "simulations", "node"):
        shutil.copytree(ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("__pycache__"))
    ended = subprocess.run(
        [sys.executable, "-P", "-m", "node.cli", "simulate", "half-upgraded"],
        env={**os.environ, "PYTHONPATH": str(tmp_path), "GIT_CEILING_DIRECTORIES": str(tmp_path)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (ended.returncode, ended.stdout) == (2, "")
    (message,) = ended.stderr.splitlines()
    assert "this needs a checkout of the repository with its whole history, to load version 77f4cbb" in message
