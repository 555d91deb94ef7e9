"""Reports how far a starting agent has come, for the progress file of `node.base.ipc.startup`."""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from node.base.ipc.startup import Phase
from node.context.context import Stage

if TYPE_CHECKING:
    from node.agent.agent import Agent

IMPORT_SECONDS = 900.0  # systemd waits this much longer, again and again: hashing a large root takes hours


class Phases:
    """Reports a starting agent's current step and completed fraction. The progress file's thread calls it."""

    def __init__(self, agent: Agent, extend_timeout: Callable[[float], object] = lambda seconds: None) -> None:
        self._extend_timeout = extend_timeout
        self._agent = agent
        self._read_before: dict[str, int] = {}  # by phase

    def __call__(self) -> Phase:
        agent = self._agent
        if agent.stage < Stage.MANIFEST:
            return self._reading("reading its manifest", [agent.directory / "manifest.db"], times=1)
        if agent.stage is Stage.BLOBSTORE:
            self._extend_timeout(IMPORT_SECONDS)
        hashing = agent.root_hashing
        if agent.stage < Stage.CORE and hashing.total_bytes:
            return "verifying the content of its root", min(0.99, hashing.done_bytes / hashing.total_bytes)
        if agent.stage is Stage.BLOBSTORE:
            return "reading its root", None
        if agent.stage < Stage.CORE:
            return self._reading("reading its log", (agent.directory / "wal").glob("*.wal"), times=2)
        if agent.stage < Stage.SESSIONS:
            entries = agent.wal.usage().live_entries
            share = min(1.0, len(agent.core.backlog.open) / entries) if entries else None
            return f"recovering {entries} artifacts that are at risk", share
        return "opening its port", None

    def _reading(self, what: str, files: Iterable[Path], times: int) -> Phase:
        """Estimate progress from the bytes read since the phase began. Each file is read `times` times."""
        size = times * sum(file.stat().st_size for file in files)
        read = _bytes_read()
        return what, min(0.99, (read - self._read_before.setdefault(what, read)) / max(1, size))


def _bytes_read() -> int:
    """Return the bytes that this process has read, including from the page cache; see proc_pid_io(5)."""
    fields = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(fields["rchar"])
