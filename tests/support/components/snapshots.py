"""Takes and restores snapshots of a real directory without an agent. Parts are kept in memory."""

from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from node.base.ipc.errors import AgentResponseError
from node.capture.watch.access import Access
from node.capture.watch.parts import Parts
from node.capture.watch.settings import Settings
from node.capture.watch.snapshotter import Snapshotter, store_no_share
from node.capture.watch.update import Update
from node.commands.restore import LocalPolicy, Restored, SnapshotChoice, restore, workflow
from node.commands.restore.source import Source
from node.saves.attempts import recording
from protocol.chunks import digest_of
from protocol.effects import Inline
from protocol.errors import Code
from storage.blobstore.ingest import Accepted
from storage.snapshots.index import Part
from storage.snapshots.listing import Listing
from tests.support.components.options import take
from tests.support.disks.blobstores import Bench


class Watched:
    """A directory `top`, its snapshotter, and every snapshot and part so far."""

    def __init__(self, base: Path, user: int = 0) -> None:
        self.top, self.store = base / "outputs", Bench(base)
        self.top.mkdir()
        self.parts: dict[bytes, bytes] = {}
        self.remains: dict[bytes, bytes] = {}  # of the parts that the agent refuses to send
        self.indexes: list[bytes] = []
        self.added: list[Accepted] = []  # by the last snapshot
        self.read: list[Part] = []  # by the last restore
        self.warnings: list[str] = []
        self.name = "run"
        self.line = ""
        self.facts: dict[int, dict[str, Any]] = {}  # other values for the rows of some snapshots
        self.has_ranges = True  # a retired snapshot is sent only in whole parts
        self.access, self.listing = Access(str(self.top), user), Listing()
        parts = Parts(self.store.blobstore, self.listing, self._add)
        self.snapshotter = Snapshotter(
            self.access, self.listing, parts, (), lambda folder: None, lambda: None, store_no_share
        )

    def _add(self, content: Accepted, _disposable: bool) -> Future[None]:
        source, done = content.source, Future[None]()
        stored = source.content if isinstance(source, Inline) else (self.store.root / source.place.path).read_bytes()
        self.parts[content.digest] = stored
        self.added.append(content)
        done.set_result(None)
        return done

    def snapshot(
        self,
        hints: dict[str, bool] | None = None,
        settle_seconds: float = 0,
        urgent: bool = True,
        settings: Settings | None = None,
    ) -> Update:
        self.added = []
        hints = {"": True} if hints is None else self.snapshotter.rescans() | hints
        update = self.snapshotter.update(hints, settings or Settings(settle_seconds, 0, 0, urgent))
        if self.listing.changed and not update.trouble:
            self.indexes.append(self.listing.seal(self.snapshotter.parts.page).encode())
            self.listing.changed = False
        return update

    @property
    def added_bytes(self) -> int:
        return sum(content.size for content in self.added)

    def paths(self) -> set[str]:
        return {entry.path for entry in self.listing.below() if entry.type != "d"}

    def attempt(self) -> AbstractContextManager[object]:
        """Count what is written to `top` in this context as the work of `spore run`."""
        return recording(self.top.parent, "run", self.top)

    def restore(self, target: Path, **options: Any) -> Restored:
        """Run the real workflow, with these snapshots in place of the agent's."""

        def blocks(source: Source, part: Part | None, start: int = 0, end: int = 0) -> Iterator[bytes]:
            self.read += [part] if part else []
            source.has_ranges = self.has_ranges
            source.continuing_directories[str(self.top)] = 0
            if part and part.digest in self.remains:
                raise AgentResponseError("no node has it", code=Code.UNAVAILABLE)
            content = self.parts[part.digest] if part else self.indexes[int(source.snapshot)]
            if part and digest_of(content)[0] == part.digest:
                source.hashes[part] = digest_of(content)[1].hex()
            content = content[start : end or None]
            yield from (content[at : at + 100_000] for at in range(0, len(content), 100_000))

        def remains(source: Source, part: Part) -> Iterator[bytes]:
            yield self.remains[part.digest]

        facts = {
            "node": "a",
            "line": self.line,
            "command": "",
            "files": 1,
            "bytes": 0,
            "checkpoint": "",
            "step": None,
            "save": 0,
            "partial": False,
        }
        rows = [{"snapshot": str(at), "time": at, "available": True, **facts} for at in range(len(self.indexes))]
        rows = [row | self.facts.get(at, {}) for at, row in enumerate(rows)]
        self.read = []
        choice, policy = take(SnapshotChoice, options), take(LocalPolicy, options)
        with (
            patch.multiple(Source, blocks=blocks, remains=remains),
            patch.object(workflow._Job, "_ask", return_value=rows[::-1]),
            patch("node.commands.restore.stored_content._candidates", return_value=[rows]),
            patch.object(workflow, "kept_snapshots", return_value=rows[::-1]),
        ):
            return restore(self.top.parent, self.name, target, choice, policy, warn=self.warnings.append, **options)
