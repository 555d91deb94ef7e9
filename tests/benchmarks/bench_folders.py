"""Compares directory artifacts with rsync over SSH in alternating rounds. `make bench-peers` runs it.

    many       a directory of 20,000 files of 10 KiB; then with 20 files changed, and with 20 resized
    syncthing  the first of these with Syncthing; only once, because it takes a minute
    pins       time to hard-link a complete directory of 10,000 files
    few        a 2 GiB checkpoint in 40 files, compared with one 2 GiB file

Reports the median seconds until everything is on the receiver's disk, and the bytes on the wire for the changed
directory. `--rounds`, `--files` and `--mib` make the run smaller.
"""

from __future__ import annotations

import argparse
import os
import platform
import shutil
import sys
import tempfile
import time
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from storage.archive.tree import read_tree
from storage.blobstore.folder_ingest import Pins
from storage.files import FileLayer
from tests.benchmarks import bench_peers, peers
from tests.benchmarks.bench_peers import Table, agents, many_files, published, syncthing_seconds
from tests.benchmarks.peers import Link, fresh, run_checked, synced

bench_peers.KINDS["folder"] = {"paths": [], "folders": ["folders/*"]}
CHANGED = 20
SIZES = {"": 0, ", 20 files changed": 10 << 10, ", 20 files resized": 11_000}
RSYNC, OURS = "rsync over ssh (aes128-gcm) + sync", "spore agents"
LOCAL = "cp -r on this disk + sync"  # baseline: the cost of creating the files


def change(folder: Path, files: int, seed: int, size: int) -> None:
    chance = Random(seed)
    for number in chance.sample(range(files), min(CHANGED, files)):
        (folder / f"{number % 100:02}" / f"{number}.npz").write_bytes(chance.randbytes(size))
    synced(folder)


def many(table: Table, base: Path, rounds: int, files: int) -> None:
    """Nothing is deleted until the end, because some file systems create files slowly for minutes after deletions."""
    with Link() as link, agents(base / "agents", link) as fleet, peers.sshd(base / "sshd", link) as daemon:
        ssh = peers.ssh_command(daemon)
        folders = fleet.nodes["a"].root / "folders"
        folders.mkdir(parents=True)
        for number in range(rounds):
            ours, theirs = folders / f"run{number}", base / f"source{number}"
            many_files(theirs, files, number)
            shutil.copytree(theirs, base / "draft")
            synced(base / "draft")
            began = time.perf_counter()
            run_checked(["cp", "-r", str(theirs), f"{base}/copy{number}"])
            synced(base / f"copy{number}")
            table.add(f"folder: {LOCAL}", seconds=time.perf_counter() - began)
            for what, size in SIZES.items():
                if what:
                    change(theirs, files, number + size, size)
                wire, began = link.transferred_bytes(), time.perf_counter()
                target = f"{link.addresses[1]}:{base}/target{number}/"
                run_checked([*link.near, "rsync", "-rt", "-e", ssh, f"{theirs}/", target])
                synced(base / f"target{number}")
                seconds, carried = time.perf_counter() - began, (link.transferred_bytes() - wire) / 1e6
                table.add(f"folder{what}: {RSYNC}", seconds=seconds, wire_mb=carried)
                wire = link.transferred_bytes()

                def place(root: Path, size: int = size, ours: Path = ours, seed: int = number + size) -> None:
                    change(ours, files, seed, size) if size else os.rename(base / "draft", ours)

                figures = published(fleet, place)
                table.add(f"folder{what}: {OURS}", wire_mb=(link.transferred_bytes() - wire) / 1e6, **figures)


def pins(table: Table, base: Path, rounds: int) -> None:
    many_files(base / "complete", 10_000, 1)
    for number in range(rounds):
        began = time.perf_counter()
        assert Pins(FileLayer(), base / "complete", read_tree(base / "complete"), base / f"pins{number}", 0).make()
        table.add("10,000 files listed and pinned", seconds=time.perf_counter() - began)


def few(table: Table, base: Path, rounds: int, size: int) -> None:
    with agents(base / "agents-few") as fleet:
        for number in range(rounds):
            temp_file, one = base / f"few{number}", base / f"one{number}"
            temp_file.mkdir()
            for part in range(40):
                fresh(temp_file / f"model-{part:05}.bin", size // 40, number * 100 + part)
            fresh(one, size, number * 100 + 99)

            def place(root: Path, temp_file: Path = temp_file) -> None:
                (root / "folders").mkdir(parents=True, exist_ok=True)
                os.rename(temp_file, root / "folders" / temp_file.name)

            def place_one(root: Path, one: Path = one) -> None:
                (root / "checkpoints").mkdir(parents=True, exist_ok=True)
                os.rename(one, root / "checkpoints" / one.name)

            table.add("checkpoint in 40 files: spore agents", **published(fleet, place))
            table.add("one file of that size: spore agents", **published(fleet, place_one))
            for name in (f"folder/folders/{temp_file.name}", f"checkpoint/checkpoints/{one.name}"):
                fleet.spore("a", "rm", name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="*", default=["many", "syncthing", "pins", "few"])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--mib", type=int, default=2048)
    chosen = parser.parse_args()
    base = Path(tempfile.mkdtemp(prefix="spore-peers-", dir=os.environ.get("SPORE_BENCH_DIR")))
    table = Table()
    print(f"{platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}, {platform.python_version()}")
    try:
        if "many" in chosen.what:
            many(table, base, chosen.rounds, chosen.files)
        if "syncthing" in chosen.what:
            roots = (base / "syncthing/from", base / "syncthing/to")
            many_files(roots[0], chosen.files, 99)
            table.add("folder: Syncthing", seconds=syncthing_seconds(base / "syncthing", roots))
        if "pins" in chosen.what:
            pins(table, base, chosen.rounds)
        if "few" in chosen.what:
            few(table, base, chosen.rounds, chosen.mib << 20)
    finally:
        table.show()
        print()
        table.ratio(f"folder: {OURS}", f"folder: {RSYNC}", "seconds", "at most 0.6")
        table.ratio(f"folder: {OURS}", "folder: Syncthing", "seconds", "at most 0.15")
        for changed in filter(None, SIZES):
            table.ratio(f"folder{changed}: {OURS}", f"folder{changed}: {RSYNC}", "wire_mb", "at most 1.1")
            table.ratio(f"folder{changed}: {OURS}", f"folder: {OURS}", "seconds", "at most 0.5")
        table.ratio("checkpoint in 40 files: spore agents", "one file of that size: spore agents", "seconds", "1.0")
        shutil.rmtree(base, ignore_errors=True)


if __name__ == "__main__":
    main()
