"""Writes a directory artifact of many files, and checks what real agents know of it."""

import subprocess
from pathlib import Path

from blake3 import blake3

import spore
from node.cli.demo.local_fleet import LocalFleet
from storage.portable.scan import MANY_FILES
from storage.portable.sources import Archive
from tests.support.clusters.agents import GENEROUS_SECONDS

PATH = "checkpoints/set"  # watched, so a replica that the scanner did not recognize would be ingested
NAME = f"checkpoint/{PATH}"
FILES = {f"{k % 7}/{k}.txt": b"%d " % k * 30 for k in range(MANY_FILES)}


def saved(fleet: LocalFleet, node: str, source: Path, wait: int = 2) -> str:
    """Put a directory without starting a process, and return the version's digest."""
    where = fleet.nodes[node].folder
    return spore.put(source, kind="checkpoint", name=PATH, wait=wait, timeout=GENEROUS_SECONDS, directory=where).digest


def knows(fleet: LocalFleet, node: str, digest: str, name: str = NAME) -> None:
    """Wait until a node has the records and the holdings of the newest version."""

    def is_known() -> bool:
        facts = fleet.where(node, name)
        return bool(facts and facts["digest"] == digest and facts["durable"])

    fleet.until(is_known, f"{node} knows the newest version", GENEROUS_SECONDS)


def archive_of(fleet: LocalFleet, node: str, name: str, *options: str) -> str:
    done = subprocess.run(fleet.command(node, "get", name, "-o", "-", *options), capture_output=True, check=True)
    return blake3(done.stdout).hexdigest()


def hash_of(source: Path) -> str:
    return blake3(b"".join(Archive(source).blocks())).hexdigest()
