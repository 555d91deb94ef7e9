"""Receives the response to a `get` request, and shows its progress."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from node.ipc.client import Client
from node.workflows.progress import Position, ProgressLine
from storage.portable.destination import Block, verified


class Incoming:
    """Sends a `get` request and reads the header of its response."""

    def __init__(self, client: Client, request: dict[str, Any]) -> None:
        self._client, self._name = client, request["name"]
        self.header: dict[str, Any] = client.ask("get", **request)

    def blocks(self) -> Iterator[Block]:
        """Yield the content. Raises DamagedError after the last block if verification fails."""
        from blake3 import blake3

        return verified(self._received(), self.header, blake3())

    def _received(self) -> Iterator[bytes]:
        progress, done = ProgressLine(f"get {self._name}"), 0
        try:
            while "bytes" in (line := self._client.receive()):
                block = self._client.read_block(line["bytes"])
                done += len(block)
                progress.show(Position(done, self.header["size"]))
                yield block
        finally:
            progress.clear()
