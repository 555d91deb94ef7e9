"""Helpers for tests of `spore transfer`: sample directories, the command, and a cluster with store credentials."""

import json
import os
import random
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import psutil

from node.cli.demo.local_fleet import COMMAND_SECONDS_MAX, LocalFleet
from tests.support.clusters.agents import process_id, running
from tests.support.paths import ROOT
from tests.support.servers.buckets import Store

MIB = 1 << 20
HOSTS = {"desk": {"provider": "one"}, "gpu-1": {"provider": "two"}, "gpu-2": {"provider": "three"}}


def some_files(count: int, seed: int = 0, **large_mib: int) -> dict[str, bytes]:
    chance = random.Random(seed)
    small = {f"d{number % 3}/f {number}+ä.bin": chance.randbytes(chance.randrange(3000)) for number in range(count)}
    return small | {name: chance.randbytes(mib * MIB + 7) for name, mib in large_mib.items()}


def fill(folder: Path, contents: Mapping[str, bytes]) -> Path:
    for name, content in contents.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


def contents_of(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


class Command:
    """A running `spore transfer`."""

    def __init__(self, env: Mapping[str, str], *arguments: object, directory: object = "/nonexistent") -> None:
        self._out, self._errors = TemporaryFile("w+"), TemporaryFile("w+")  # noqa: SIM115 - `ended` closes them
        words = [sys.executable, "-m", "node.cli", "transfer", *map(str, arguments), "--dir", str(directory)]
        self.process = LocalFleet.popen(
            words,
            stdin=subprocess.DEVNULL,
            stdout=self._out,
            stderr=self._errors,
            env={**os.environ, **env},
            cwd=ROOT,
        )

    def said(self) -> str:
        """Return the standard error output so far."""
        return os.pread(self._errors.fileno(), MIB, 0).decode(errors="replace")

    def ended(self) -> subprocess.CompletedProcess[str]:
        with self._out, self._errors:
            try:
                code = self.process.wait(COMMAND_SECONDS_MAX)
            finally:
                self.process.kill()
            self._out.seek(0)
            self._errors.seek(0)
            return subprocess.CompletedProcess(self.process.args, code, self._out.read(), self._errors.read())

    def report(self, code: int = 0) -> dict[str, Any]:
        """Wait for the command and parse its `--json` output."""
        done = self.ended()
        assert done.returncode == code, done.stdout + done.stderr
        return dict(json.loads(done.stdout))


def workers_of(fleet: LocalFleet, node: str) -> list[psutil.Process]:
    with suppress(psutil.Error):
        children = psutil.Process(process_id(fleet, node)).children()
        return [child for child in children if "bucket_jobs.worker" in " ".join(child.cmdline())]
    return []


@contextmanager
def fleet_for(
    store: Store, folder: Path, buckets: list[str], hosts: Mapping[str, Any] = HOSTS, **routing: Any
) -> Iterator[LocalFleet]:
    """Return a cluster whose nodes have the store's credentials and may write this directory and these buckets."""
    opened = {f"p{at}": {"path": str(path), "writable": True} for at, path in enumerate([folder, *buckets])}
    with running(hosts, env=store.env, allowed_paths=opened | routing.pop("allowed_paths", {}), **routing) as fleet:
        yield fleet
