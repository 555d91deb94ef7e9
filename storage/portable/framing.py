"""The caller's side of the agent's socket protocol, which the command line and the Python client share.

A request or a response is one line of JSON. A line with `more` is followed by further lines of the same response, and a
line with `bytes` by that many raw bytes. See docs/reference/socket-api.md.
"""

from __future__ import annotations

import json
import os
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from io import BufferedReader
from socket import socket
from typing import Any, TypeVar

from . import batching

READ_BUFFER_BYTES = 256 << 10  # thousands of short responses, or a quarter of a block, per system call
REQUEST_BYTES_MAX = 48 << 10  # of paths or ranges; the agent reads lines of 64 KiB

Item = TypeVar("Item")


def request_line(request_id: int, command: str, arguments: dict[str, Any]) -> bytes:
    request = {"id": request_id, "do": command, **arguments}
    return json.dumps(request, separators=(",", ":"), default=os.fspath).encode() + b"\n"


def batches(items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    """Split a list of paths or ranges, so that each batch fits into one request."""
    return batching.batches(items, lambda item: len(json.dumps(item)) + 2, REQUEST_BYTES_MAX)


class FramedConnection(ABC):
    """Reads the agent's responses. A subclass connects, decides how long to wait, and chooses the exceptions."""

    sock: socket
    _incoming: BufferedReader
    _warning = ""  # the last one that was logged

    @abstractmethod
    def request(self, command: str, arguments: dict[str, Any]) -> None:
        """Send a request."""

    @abstractmethod
    def gone(self) -> Exception:
        """Return the exception for a connection that the agent has closed."""

    @abstractmethod
    def _error_of(self, line: dict[str, Any]) -> Exception:
        """Return the exception for an error response."""

    def close(self) -> None:
        self._incoming.close()
        self.sock.close()

    def ask(self, command: str, **arguments: Any) -> Any:
        """Send a request and return its single response."""
        self.request(command, arguments)
        return self.receive()["answer"]

    def rows(self, command: str, **arguments: Any) -> Iterator[Any]:
        """Send a request and yield its streamed responses."""
        self.request(command, arguments)
        while (line := self.receive()).get("more"):
            yield line["answer"]

    def blocks(self) -> Iterator[memoryview]:
        """Yield the content of a response. A block is valid only until the next one is requested."""
        buffer = memoryview(b"")
        while (line := self.receive()).get("more"):
            size = line["bytes"]
            if len(buffer) < size:
                buffer = memoryview(bytearray(size))
            yield self.read_block(buffer[:size])

    def read_block(self, block: memoryview) -> memoryview:
        """Fill a buffer with the bytes that the last line has announced, and return it."""
        if self._incoming.readinto(block) != len(block):
            raise self.gone()
        return block

    def receive(self) -> dict[str, Any]:
        """Return the next line, or raise it if it is an error."""
        return self.checked(self.read_line())

    def checked(self, line: dict[str, Any]) -> dict[str, Any]:
        """Return a line, or raise it if it is an error. Log the agent's warning, which by default prints it."""
        if line.get("warning", self._warning) != self._warning:
            import logging  # it would slow down the start of every command

            self._warning = line["warning"]
            logging.getLogger("spore").warning("spore: %s", self._warning)
        if "error" in line:
            raise self._error_of(line)
        return line

    def read_line(self) -> dict[str, Any]:
        """Return the next line, even if it is an error."""
        line = self._incoming.readline()
        if not line.endswith(b"\n"):
            raise self.gone()
        fields: dict[str, Any] = json.loads(line)
        return fields
