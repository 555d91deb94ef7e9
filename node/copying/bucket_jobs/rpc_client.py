"""A transfer's RPC connection to the local agent, for rate limits, artifacts and job records."""

import math
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.copying.mirror.endpoint.channel import Channel, ChannelBrokenError, Head

UNLIMITED_SECONDS = 1.0  # how long "no limit" is cached, so that `spore limit` takes effect soon
RECONNECT_SECONDS = 0.5  # between attempts to reconnect to the agent


class AgentRpc:
    """A thread-safe agent connection. Opening raises CommandError; calls EndpointError or ChannelBrokenError."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        with Client(directory) as client:
            self.node: str = client.ask("transfer")["node"]
            self._sock = client.sock.dup()
        self._channel = Channel(self._sock.fileno(), self._sock.fileno())
        self._lock = threading.Lock()

    def close(self) -> None:
        self._sock.close()

    def ask(self, what: str, **arguments: Any) -> Head:
        return self.fetch(what, **arguments)[0]

    def fetch(self, what: str, **arguments: Any) -> tuple[Head, bytes]:
        with self._lock:
            self._channel.send({"do": what, **arguments})
            return self._channel.receive()

    def artifacts(self, glob: str) -> Iterator[list[Any]]:
        """Yield the object name, size, digest, record name and holders of each matching artifact."""
        with closing(connect_agent(self.directory)) as rpc:
            while page := rpc.ask("artifacts", glob=glob)["page"]:
                yield from page


def connect_agent(directory: Path) -> AgentRpc:
    try:
        return AgentRpc(directory)
    except CommandError as error:
        raise ChannelBrokenError(error.message) from None


class AgentRateLimiter:
    """Applies the node's egress limit to bucket requests. While the agent is down, the last known rate applies."""

    def __init__(self, directory: Path, url: str) -> None:
        self._directory, self._url = directory, url
        self._rpc: AgentRpc | None = None
        self._lock = threading.Lock()
        self._free_until = self._lost_at = -math.inf
        self._rate = 0

    def __call__(self, wanted_bytes: int) -> int:
        if time.monotonic() < self._free_until:
            return wanted_bytes
        with self._lock:
            allowed = self._asked(wanted_bytes)
            if not self._rate:
                self._free_until = time.monotonic() + UNLIMITED_SECONDS
            elif not allowed:
                allowed = min(wanted_bytes, max(1, self._rate // 16))
                time.sleep(allowed / self._rate)
            return allowed or wanted_bytes

    def _asked(self, wanted_bytes: int) -> int:
        if self._rpc is None and time.monotonic() - self._lost_at < RECONNECT_SECONDS:
            return 0
        try:
            self._rpc = self._rpc or connect_agent(self._directory)
            answer = self._rpc.ask("allow", size=wanted_bytes, url=self._url)
        except ChannelBrokenError:
            self.close()
            return 0
        self._rate = answer["rate"]
        return int(answer["size"])

    def close(self) -> None:
        if self._rpc is not None:
            self._rpc.close()
        self._rpc, self._lost_at = None, time.monotonic()


class ArtifactSource:
    """Reads an artifact through the agent, which verifies it and fetches it first if necessary."""

    def __init__(self, directory: Path, record: str, digest: str, size: int) -> None:
        self._directory, self._record = directory, record
        self.size, self.version = size, digest
        self._rpc: AgentRpc | None = None
        self._lock = threading.Lock()

    def read_into(self, view: memoryview, offset: int) -> int:
        filled, wanted = 0, min(len(view), self.size - offset)
        with self._lock:
            self._rpc = rpc = self._rpc or connect_agent(self._directory)
        while filled < wanted:
            where = {"offset": offset + filled, "size": wanted - filled}
            piece = rpc.fetch("read", record=self._record, digest=self.version, **where)[1]
            view[filled : filled + len(piece)] = piece
            filled += len(piece)
        return filled

    def check(self) -> None:
        """Do nothing: the agent has verified each piece."""

    def close(self) -> None:
        if self._rpc is not None:
            self._rpc.close()
