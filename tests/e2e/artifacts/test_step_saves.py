"""A save in a step directory is stored file by file, and programs still get it and wait for it as one directory."""

import json
import os
from collections.abc import Iterator
from glob import escape
from pathlib import Path

import pytest

import spore
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from protocol.errors import Code
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, running
from tests.support.disks.folders import write_folder
from tests.support.programs.checkpoints import STATE, saved

pytestmark = [pytest.mark.processes, pytest.mark.main]

HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}}
KINDS = {
    "save": {"paths": ["saves/**"]},
    "own": {"paths": ["own/**"], "namespace": "node"},
    "picked": {"paths": ["picked/**/*.pt"]},
}


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running(HOSTS, {"kinds": KINDS}) as fleet:
        yield fleet


def state() -> bytes:
    """Return new bytes, because a copy of a file counts as saved when its original was."""
    return saved(os.urandom(8))


def shards(*ranks: int) -> dict[str, bytes]:
    return {f"shard_{rank}.pt": state() for rank in ranks} | {"args/seed.json": os.urandom(8).hex().encode()}


def save(fleet: LocalFleet, name: str, files: dict[str, bytes], node: str = "a") -> None:
    """Write a directory, wait for it by its name at once, and wait until both nodes know its files."""
    path = name.removeprefix("own/a/").removeprefix("save/")
    write_folder(fleet.nodes[node].root / path, files)
    answer = fleet.ask(node, "wait", name=name, copies=1, timeout_seconds=GENEROUS_SECONDS)
    assert (answer["name"], answer["copies"], answer["durable"]) == (name, 1, True)
    assert fleet.ask(node, "risk") == []
    for row in fleet.rows(node, "ls", glob=f"{escape(name)}*"):
        for asked in HOSTS:
            durable(fleet, asked, row["name"])


def newest(fleet: LocalFleet, glob: str) -> str:
    return str(fleet.ask("b", "latest", glob=glob)["name"])


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_the_newest_save_is_downloaded_whole_although_an_older_one_is_an_artifact(
    fleet: LocalFleet, tmp_path: Path
) -> None:
    files = shards(0, 1) | {"large.bin": os.urandom(3 << 20), "done": b""}
    save(fleet, "save/saves/whole/step_100", {"model.pt": state()})
    save(fleet, "save/saves/whole/step_200", files)
    assert fleet.where("b", "save/saves/whole/step_200/shard_0.pt")

    done = fleet.spore("b", "get", "--newest", "save/saves/whole/*", "-o", str(tmp_path / "cli"), "--json")
    assert json.loads(done.stdout)["name"] == "save/saves/whole/step_200"
    assert "`folders`" in done.stderr
    found = spore.newest("save/saves/whole/*", directory=fleet.nodes["b"].folder)
    assert found is not None
    assert (found.folder, found.size) == (True, sum(map(len, files.values())))
    spore.get(found, tmp_path / "python", version=found.digest, directory=fleet.nodes["b"].folder)
    assert files_in(tmp_path / "cli") == files_in(tmp_path / "python") == files

    for glob in ("step_*/", "step_???", "step_200"):
        assert newest(fleet, f"save/saves/whole/{glob}") == "save/saves/whole/step_200"
    for glob in ("*.pt", "step_200/*_1.pt"):
        assert newest(fleet, f"save/saves/whole/{glob}").endswith(".pt")


def test_a_save_that_lacks_shards_of_the_previous_one_is_skipped(fleet: LocalFleet) -> None:
    save(fleet, "save/saves/torn/a/step_1", shards(0, 1) | {"scores.json": b"{}"})
    save(fleet, "save/saves/torn/a/step_2", shards(0))
    save(fleet, "save/saves/torn/a/step_3", shards())
    assert newest(fleet, "save/saves/torn/*") == "save/saves/torn/a/step_1"
    save(fleet, "save/saves/torn/a/step_2", {"shard_1.pt": state()}, node="b")
    assert newest(fleet, "save/saves/torn/*") == "save/saves/torn/a/step_2"
    save(fleet, "save/saves/torn/b/step_1", shards(0))  # another run, with fewer GPUs
    assert newest(fleet, "save/saves/torn/*") == "save/saves/torn/b/step_1"


def test_rollouts_and_selected_files_are_no_save(fleet: LocalFleet) -> None:
    save(fleet, "save/saves/mixed/step_1", {"model.pt": state()})
    save(fleet, "save/saves/mixed/data/step_2", {"a.jsonl": b"{}\n", "a.parquet": b"PAR1" + bytes(8) + b"PAR1"})
    assert newest(fleet, "save/saves/mixed/*") == "save/saves/mixed/step_1"
    write_folder(fleet.nodes["a"].root / "picked/step_1", shards(0))
    durable(fleet, "b", "picked/picked/step_1/shard_0.pt")
    assert newest(fleet, "picked/*") == "picked/picked/step_1/shard_0.pt"


def test_shards_may_have_any_names(fleet: LocalFleet) -> None:
    save(fleet, "save/saves/raw/step_1", {"model.pt": state()})
    save(fleet, "save/saves/raw/step_2", {"0.raw": os.urandom(8), "1.raw": os.urandom(8)})
    save(fleet, "save/saves/raw/step_3", {"0.raw": os.urandom(8)})
    assert newest(fleet, "save/saves/raw/*") == "save/saves/raw/step_2"


def test_a_kind_with_a_namespace_for_each_node(fleet: LocalFleet) -> None:
    save(fleet, "own/a/own/step_1", shards(0, 1))
    assert newest(fleet, "own/*") == "own/a/own/step_1"


def test_wait_fails_while_a_shard_is_open_or_the_directory_is_missing(fleet: LocalFleet) -> None:
    save(fleet, "save/saves/open/step_1", shards(0))
    with (fleet.nodes["a"].root / "saves/open/step_1/shard_1.pt").open("wb", buffering=0) as shard:
        shard.write(STATE[:10])
        for name in ("step_1", "step_1/", "step_2", "../../../step_1"):
            with pytest.raises(CommandError) as raised:
                fleet.ask("a", "wait", name=f"save/saves/open/{name}", copies=1, timeout_seconds=GENEROUS_SECONDS)
            assert raised.value.code is Code.NOT_FOUND
        shard.write(STATE[10:])
    assert spore.wait("save/saves/open/step_1/", 1, timeout=GENEROUS_SECONDS, directory=fleet.nodes["a"].folder) == 1


def test_a_step_is_compared_with_its_own_run_although_another_saved_in_between(fleet: LocalFleet) -> None:
    save(fleet, "save/saves/two/a/step_1", shards(0, 1))
    save(fleet, "save/saves/two/b/step_1", shards(0, 1))
    save(fleet, "save/saves/two/a/step_2", shards(0))
    assert newest(fleet, "save/saves/two/*") == "save/saves/two/b/step_1"


def test_an_evaluators_output_does_not_make_an_old_step_the_newest(fleet: LocalFleet) -> None:
    save(fleet, "save/saves/scored/step_1", shards(0, 1))
    save(fleet, "save/saves/scored/step_2", shards(0, 1))
    save(fleet, "save/saves/scored/step_1", {"samples.raw": os.urandom(8)})
    assert newest(fleet, "save/saves/scored/*") == "save/saves/scored/step_2"
