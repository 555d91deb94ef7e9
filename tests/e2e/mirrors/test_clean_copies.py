"""After random edits, each copying command leaves the same tree as rsync or rclone, including hidden entries."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from pathlib import Path
from random import Random

import pytest

from node.cli.demo.local_fleet import COMMAND_SECONDS_MAX, LocalFleet
from tests.support.components.mirrors import everything, write
from tests.support.disks.loop_disks import small_disk
from tests.support.paths import ROOT
from tests.support.servers.buckets import Store, s3_store

FOLDERS = ["cat", ".cache", "run 1"]
FILES = ["a.png", ".hidden", "events.out.tfevents.1", "é"]
SSH = b'#!/bin/sh\nfor last; do :; done\nexec sh -c "$last"\n'  # runs the remote command on this machine
ROUNDS, EDITS = 3, 15
SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 12))]

pytestmark = [pytest.mark.root, pytest.mark.parametrize("seed", SEEDS)]


@pytest.fixture
def ours(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The directory that spore copies into. With an odd seed, `ours/tree` is a mount point."""
    write(tmp_path, {"home": None, "ours": None, "theirs": None, "tree/keep": b"1", "ssh": SSH})
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    with small_disk(tmp_path / "ours/tree", 256) if seed % 2 else nullcontext():
        yield tmp_path / "ours"


@pytest.fixture(scope="module")
def store() -> Iterator[Store]:
    with s3_store() as started:
        yield started


def edit(root: Path, random: Random, changes_types: bool) -> None:
    """Write, append, move or delete something. `changes_types` adds symlinks, and files in place of directories."""
    names = FILES + FOLDERS * changes_types
    path, other = (root.joinpath(*random.choices(FOLDERS, k=random.randrange(3)), random.choice(names)) for _ in "12")
    action = random.choice(["write", "write", "write", "append", "move", "delete", *["link", "mkdir"] * changes_types])
    content = random.randbytes(random.choice([0, 8, 8, 300_000]))
    if random.random() < 0.5:
        path = random.choice([path, *sorted(each for each in root.rglob("*") if each.name in names)])
    with suppress(OSError):
        if action == "move":
            path.rename(other)
        elif action == "append":
            path.write_bytes(path.read_bytes() + content)
        else:
            shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
            if action != "delete":
                write(root, {str(path.relative_to(root)): {"write": content, "link": "nowhere"}.get(action)})


def edit_everywhere(ours: Path, random: Random, changes_types: bool) -> None:
    for _ in range(EDITS):
        edit(ours.with_name("tree"), random, changes_types)
    for tree in (ours / "tree", ours.with_name("theirs") / "tree", ours.with_name("tree")):
        write(tree, {"conflicting": random.randbytes(8)})


def spore(*arguments: object) -> None:
    words = [sys.executable, "-m", "node.cli", *map(str, arguments)]
    log = Path.home() / "output"
    with log.open("w") as output:
        process = LocalFleet.popen(
            words, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env={**os.environ}, cwd=ROOT
        )
    assert process.wait(COMMAND_SECONDS_MAX) == 0, log.read_text()


@pytest.mark.parametrize("command", ["mirror", "fetch", "send"])
def test_a_copy_equals_that_of_rsync(ours: Path, seed: int, command: str) -> None:
    random, source, theirs = Random(f"{command} {seed}"), ours.with_name("tree"), ours.with_name("theirs")
    arguments = {
        "mirror": [source, f"me@far:{ours}", "--once"],
        "fetch": [f"me@far:{source}", ours],
        "send": [source, "--to", f"me@far:{ours}"],
    }[command]
    for _ in range(ROUNDS):
        edit_everywhere(ours, random, changes_types=True)
        spore(command, *arguments, "--ssh", ours.with_name("ssh"))
        subprocess.run(["rsync", "-aI", "--delete" if command == "mirror" else "--force", source, theirs], check=True)
        assert everything(ours) == everything(theirs)


@pytest.mark.main
def test_a_transfer_equals_that_of_rclone(ours: Path, seed: int, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """rclone copies between directories, so its result is the reference for the bucket and for the download."""
    random, source, theirs = Random(seed), ours.with_name("tree"), ours.with_name("theirs")
    url = f"{store.new_bucket()}/tree"
    for name, value in store.env.items():
        monkeypatch.setenv(name, value)
    for _ in range(ROUNDS):
        edit_everywhere(ours, random, changes_types=False)
        spore("transfer", source, url)
        spore("transfer", url, ours / "tree")
        subprocess.run(["rclone", "copy", "--quiet", "--ignore-times", source, theirs / "tree"], check=True)
        assert everything(ours) == everything(theirs)
    assert store.contents(url) == {path: data for path, data in everything(theirs / "tree").items() if data is not None}
