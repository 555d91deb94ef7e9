"""Stands in for `node.capture.live` in tests of the ingestor."""

import os
from pathlib import Path

from node.ingest.root.found import Found
from node.ingest.root.live import LiveStreams
from node.sqlite.reset_detection import Comparison, Loss
from protocol.errors import Reason
from protocol.values import Digest, Record


class NoStreams(LiveStreams):
    """Follows no file, so every file is copied whole."""

    def offer(self, found: Found) -> bool:
        return False

    def gone(self, path: str) -> None:
        pass

    def is_enabled(self) -> bool:
        return False

    def follows(self, path: str) -> bool:
        return False

    def replaces(self, path: str) -> bool:
        return False

    def knows(self, path: str, status: os.stat_result) -> bool:
        return False

    def has_assembled(self, path: str, status: os.stat_result) -> bool:
        return False

    def is_replica(self, path: str) -> bool:
        return False

    def is_assembled_in_root(self, path: str) -> bool:
        return False

    def newest(self, name: str) -> list[Record]:
        return []

    def records_of(self, state: Record) -> list[Record]:
        return [state]

    def loss_since(self, comparison: Comparison, version: Record, copy: Path) -> Loss | None:
        return comparison.in_doubt

    def saved(self, path: str) -> tuple[float, Record | None]:
        return -1.0, None

    def is_predecessors(self, version: Record) -> bool:
        return False

    async def learn_deletions(self) -> None:
        pass

    def was_deleted(self, name: str, mtime_ns: int) -> bool:
        return False

    def has_expired(self, name: str, mtime_ns: int, is_copied: bool = False) -> bool:
        return False

    def is_outranked(self, version: Record) -> bool:
        return False

    def ask(self, path: str) -> None:
        pass

    def unanswered(self, asked_seconds: float, path: str) -> list[str]:
        return []

    async def sync(self, path: str, until_seconds: float) -> bool:
        return False

    def troubles(self, path: str) -> dict[str, Reason]:
        return {}

    def overdue(self) -> dict[str, Reason]:
        return {}

    def digests(self) -> list[Digest]:
        return []

    def lags(self) -> dict[str, float]:
        return {}
