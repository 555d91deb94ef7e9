"""Helpers that run clusters of real agents and inspect their files, hashes and logs."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from blake3 import blake3

from node.base.ipc.client import Client
from node.cli.demo.local_fleet import LocalFleet, LocalFleetError

GENEROUS_SECONDS = 90.0  # reached only on a failure, even when the test machine is busy
TRACEBACK_LINES_MAX = 100
PROBLEM_LINES_MAX = 15  # per agent, in the report of a failed test
CLUSTERS: list[LocalFleet] = []  # running now; conftest.py reports the logs of those that fixtures own
HOSTS: Mapping[str, Mapping[str, Any]] = {
    "a": {"provider": "one"},
    "b": {"provider": "two"},
    "c": {"provider": "three"},
}
# Short intervals, so that tests do not wait long for a rescan or a digest exchange.
ROUTING: Mapping[str, Any] = {
    "auto_sync_interval_seconds": 2,
    "gossip_interval_seconds": 2,
    "settle_seconds": 0.3,
    "snapshot_seconds_min": 1,
    "flush_seconds": 4,
    "linger_seconds": 0,
}


@contextmanager
def running(
    hosts: Mapping[str, Mapping[str, Any]] = HOSTS,
    sections: Mapping[str, Any] | None = None,
    only: tuple[str, ...] = (),
    env: Mapping[str, str] | None = None,
    prefix: tuple[str, ...] = (),
    **routing: Any,
) -> Iterator[LocalFleet]:
    """Yield a connected cluster in a temporary directory, with all agents running or `only` these.

    Settings that are None are omitted from the hosts file. `prefix` precedes each agent's command.
    """
    stated = {name: value for name, value in {**ROUTING, **routing}.items() if value is not None}
    folder = Path(tempfile.mkdtemp(prefix="spore-agents-"))
    try:
        with LocalFleet(folder, hosts, stated, sections or {}, env or {}) as fleet:
            CLUSTERS.append(fleet)
            for node in fleet.nodes.values():
                node.prefix = prefix
            try:
                started(fleet, *only)
                yield fleet
            except BaseException as failure:  # includes `pytest.fail` and timeouts
                failure.add_note(logged_problems(fleet))
                raise
            finally:
                CLUSTERS.remove(fleet)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def logged_problems(fleet: LocalFleet) -> str:
    """Return each agent's first traceback and last warnings and errors, because its log is deleted with the cluster."""
    found = ["The agents' last warnings and errors:"]
    for name, node in fleet.nodes.items():
        problems = [line for line in lines(fleet, name) if "Z INFO " not in line] if node.log.exists() else []
        shown = set(range(len(problems))[-PROBLEM_LINES_MAX:])
        if (first := next((at for at, line in enumerate(problems) if "Traceback" in line), None)) is not None:
            shown.update(range(first - 3, first + TRACEBACK_LINES_MAX))
        found += [f"{name}: {line}" for at, line in enumerate(problems) if at in shown]
    return "\n".join(found)


def started(fleet: LocalFleet, *names: str) -> None:
    """Start these agents (by default all), and wait until all running agents are connected."""
    fleet.start(*names)
    fleet.until(fleet.meshed, "the agents are connected", GENEROUS_SECONDS)


def durable(fleet: LocalFleet, asked: str, name: str, plain: str = "") -> dict[str, Any]:
    """Wait until an agent reports an artifact as durable, and return its response. `plain` is the expected hash."""

    def found() -> dict[str, Any] | None:
        facts = fleet.where(asked, name)
        return facts if facts and facts["durable"] and plain in ("", facts["blake3"]) else None

    fleet.until(found, f"{name} is durable, says {asked}", GENEROUS_SECONDS)
    # The agent reads the holders before it checks durability, so only the next response is sure to list them all.
    facts: dict[str, Any] = fleet.until(found, f"{name} is still durable, says {asked}", GENEROUS_SECONDS)
    return facts


def holders(fleet: LocalFleet, asked: str, name: str) -> set[str]:
    """Return the holders that one agent knows, or an empty set if it does not know the artifact."""
    facts = fleet.where(asked, name)
    return {holder["node"] for holder in facts["holders"]} if facts else set()


def written(fleet: LocalFleet, node: str, path: str, content: bytes) -> Path:
    """Write a file into a watched directory as training code does: to a temporary name, followed by a rename."""
    target = fleet.nodes[node].root / path
    target.parent.mkdir(parents=True, exist_ok=True)
    temp_file = target.with_name(f".{target.name}.part")
    temp_file.write_bytes(content)
    temp_file.rename(target)
    return target


def holds(fleet: LocalFleet, node: str, path: str, content: bytes) -> None:
    """Wait until the file at this path below a node's root has this content."""
    target = fleet.nodes[node].root / path
    fleet.until(
        lambda: target.is_file() and target.read_bytes() == content,
        f"{node} has {path} as it was put",
        GENEROUS_SECONDS,
    )


def copies_below(fleet: LocalFleet, node: str, *contents: bytes) -> list[Path]:
    """Return the files below a node's root that have one of these contents. Files may change during the scan.

    The trash is skipped, because it keeps deleted data on purpose. A replica's protective hard link is listed only if
    no other copy exists.
    """
    sizes = {len(content) for content in contents}

    def is_copy(path: Path) -> bool:
        if "/.spore/trash/" in str(path):
            return False
        with suppress(FileNotFoundError):
            return path.is_file() and path.stat().st_size in sizes and path.read_bytes() in contents
        return False

    folders = os.walk(fleet.nodes[node].root)
    found = [path for folder, _, names in folders for path in (Path(folder, name) for name in names) if is_copy(path)]
    return [path for path in found if "/.spore/links/" not in str(path)] or found


def plain(content: bytes) -> str:
    return blake3(content).hexdigest()


def logged(fleet: LocalFleet, node: str, *words: str) -> str:
    """Wait until a line of an agent's log contains all these words, and return that line."""

    def line() -> str:
        return next((line for line in lines(fleet, node) if all(word in line for word in words)), "")

    try:
        found: str = fleet.until(line, f"{node} logs {' … '.join(words)}", GENEROUS_SECONDS)
    except LocalFleetError as trouble:
        raise LocalFleetError("\n".join([f"{trouble}; its last lines:", *lines(fleet, node)[-10:]])) from None
    return found


def lines(fleet: LocalFleet, node: str) -> list[str]:
    return fleet.nodes[node].log.read_text(errors="replace").splitlines()


def process_id(fleet: LocalFleet, node: str) -> int:
    process = fleet.nodes[node].process
    assert process is not None
    return process.pid


def signalled(fleet: LocalFleet, node: str, number: signal.Signals) -> None:
    process = fleet.nodes[node].process
    assert process is not None
    process.send_signal(number)


def announce_no_more_writes(directory: Path) -> None:
    """Tell an ephemeral agent, as `spore run` does, that it need not wait out its grace period for a last save."""
    with Client(directory) as client:
        client.ask("run_end", run="any", token="0" * 8, state="finished", last=True)


@contextmanager
def stopped(fleet: LocalFleet, *nodes: str) -> Iterator[None]:
    """Freeze these agents for the duration of the block."""
    for node in nodes:
        signalled(fleet, node, signal.SIGSTOP)
    try:
        fleet.until(lambda: all(is_frozen(fleet, node) for node in nodes), "the agents are frozen", GENEROUS_SECONDS)
        yield
    finally:
        for node in nodes:
            signalled(fleet, node, signal.SIGCONT)


def is_frozen(fleet: LocalFleet, node: str) -> bool:
    """One thread receives SIGSTOP, and the others keep running until that thread gets a core."""
    return psutil.Process(fleet.nodes[node].process.pid).status() == psutil.STATUS_STOPPED


def spore(*arguments: object, stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Run the CLI in a subprocess."""
    return LocalFleet.run([sys.executable, "-m", "node.cli", *map(str, arguments)], stdin)


def one_sentence(text: str) -> str:
    """Check that a command's stderr is a single line without a traceback, and return it."""
    assert "Traceback" not in text
    (line,) = text.strip().splitlines()
    return line


def tool(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed")
    return found
