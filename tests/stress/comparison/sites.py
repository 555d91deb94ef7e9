"""The programs of one site: those that write to its root, and those that read it."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from tests.stress.comparison.listing import Follower, Listing, describe_bytes, local_path, read_listing
from tests.stress.comparison.programs import Programs


class Site(Programs):
    """Callers use only its methods, because it may run on another machine."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self._followers: dict[str, Follower] = {}

    def listing(self, originals: Collection[str], only: str) -> Listing:
        return read_listing(self.root, originals, only)

    def delete_own_copy(self, path: str, pause_seconds: float) -> None:
        self.delete(local_path(self.root, path), pause_seconds)

    def follow(self, path: str, first_line: bytes) -> None:
        self._followers[path] = Follower(self.root / path, first_line)

    def unfollow(self, path: str) -> None:
        if follower := self._followers.pop(path, None):
            follower.close()

    def read_logs(self) -> None:
        for follower in self._followers.values():
            follower.read()

    def followed(self) -> Listing:
        """Describe the content that each follower has read."""
        self.read_logs()
        return {path: describe_bytes(follower.content) for path, follower in self._followers.items()}

    def close_all(self) -> None:
        super().close_all()
        for path in list(self._followers):
            self.unfollow(path)
