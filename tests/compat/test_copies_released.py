"""Transfers and mirrors between the last release and the work tree, on real agents."""

import json
import os
import random
from pathlib import Path

import pytest

from tests.support.clusters import released
from tests.support.clusters.agents import running, started
from tests.support.clusters.transfers import MIB, Command, contents_of, fill, some_files
from tests.support.servers.buckets import s3_store

pytestmark = [pytest.mark.processes, pytest.mark.release("upgrades")]


@pytest.mark.slow
def test_a_half_upgraded_fleet_transfers_and_mirrors(tmp_path: Path) -> None:
    code = released.unpacked(tmp_path / "code", "spore_command.py")
    data = tmp_path / "data"
    with s3_store() as store:
        url = store.new_bucket()
        opened = {name: {"path": path, "writable": True} for name, path in (("data", str(data)), ("bucket", url))}
        with running({"new": {}, "old": {}}, only=("new",), env=store.env, allowed_paths=opened) as fleet:
            released.keep_released(fleet, code, "old")
            started(fleet, "old")

            def transfer(*places: object) -> dict:
                return Command(
                    store.env, *places, "--nodes", "*", "--json", directory=fleet.nodes["new"].folder
                ).report()

            small = some_files(10) | {"0 empty": b""}
            files = small | some_files(0, a=64, b=64)  # each node begins one of the large files
            report = transfer(fill(data / "up", files), url)
            assert {row["node"] for row in report["benchmark_results"]} == {"new", "old"}
            assert (store.contents(url) == files, store.unfinished(url)) == (True, [])
            assert store.gate.uploaded_bytes(url) < 129 * MIB
            transfer(url, data / "down", "--match", "..")
            assert contents_of(data / "down") == small
            report = transfer(url, data / "large", "--match", "^.$")
            assert small | contents_of(data / "large") == files
            assert [row["total_bytes_transferred"] // MIB for row in report["benchmark_results"]] == [64, 64]

            def spore(node: str, *words: object) -> None:
                arguments = (*map(str, words), "--json")
                if node == "old":
                    assert json.loads(released.released_spore(fleet, code, node, *arguments))
                else:
                    assert fleet.spore(node, *arguments).returncode == 0

            block, zeros = random.Random(1).randbytes(MIB + 5), bytes(2 * MIB)
            for here, there in (("new", "old"), ("old", "new")):
                source, copy, fetched = (data / f"{name}-{here}" for name in ("source", "copy", "fetched"))
                for content in (block + zeros + block + zeros, zeros + block + zeros * 3):  # holes, and then a delta
                    tree = {"small": os.urandom(9), "d/holes": content}
                    spore(here, "mirror", f"{fill(source, tree)}/", f"{there}:{copy}", "--once")
                    spore(here, "fetch", f"{there}:{source}/", fetched)
                    for folder in (copy, fetched):
                        assert {name: (folder / name).read_bytes() for name in tree} == tree
