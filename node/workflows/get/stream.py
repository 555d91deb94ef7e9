"""What a `get` brings: its facts, then its bytes, checked as a whole when the last has come."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from node.ipc.client import Client
from node.ipc.errors import EXIT_NOT_ACHIEVED, CommandError
from node.workflows.progress import Position, ProgressLine


class Incoming:
    """One answer. Raises CommandError at its end when the bytes are wrong; what was made of them is worth nothing."""

    def __init__(self, client: Client, asked: dict[str, Any]) -> None:
        from blake3 import blake3

        self._client, self._name = client, asked["name"]
        client.send("get", asked)
        self.facts: dict[str, Any] = client.receive()["answer"]
        self._line = ProgressLine(f"get {self._name}")
        self._hasher, self._received = blake3(), 0

    def blocks(self) -> Iterator[bytes]:
        try:
            while "bytes" in (header := self._client.receive()):
                block = self._client.read_block(header["bytes"])
                self._hasher.update(block)
                self._received += len(block)
                self._line.show(Position(self._received, self.facts["size"]))
                yield block
        finally:
            self._line.clear()
        if self._received != self.facts["size"] or self._hasher.hexdigest() != self.facts["blake3"]:
            raise CommandError(
                f"the bytes of {self._name} came wrong ({self._received:,} of {self.facts['size']:,}); nothing was "
                "kept, run `spore verify`",
                EXIT_NOT_ACHIEVED,
            )


class Stream:
    """Blocks as something to read from."""

    def __init__(self, blocks: Iterator[bytes]) -> None:
        self._blocks = blocks
        self._left = memoryview(b"")

    def read(self, size: int) -> bytes:
        """At most so many: tarfile asks again until it has enough."""
        if not self._left:
            self._left = memoryview(next(self._blocks, b""))
        piece, self._left = self._left[:size], self._left[size:]
        return bytes(piece)

    def finish(self) -> None:
        """Take what is left: the check comes after the last block."""
        self._left = memoryview(b"")
        for _ in self._blocks:
            pass
