"""Downloads through a relay node that reaches both sides, when neither side can dial the other.

On `POST /v1/relay/{digest}`, the relay fetches the artifact into its staging and reports progress. It serves the
artifact until the requester confirms it or stops asking (see `relay_server`). The relay never becomes a holder.
"""

from __future__ import annotations

import json
import time

from node.bulk.client import Connection
from node.bulk.progress import CONNECTING
from node.bulk.stream import StreamBrokenError, sentence_of
from node.transports.base import Order, TransportContext
from protocol.errors import Code, SporeError
from protocol.values import NodeId

ASK_SECONDS = 0.5  # between polls of the relay's progress
STALL_SECONDS = 60.0  # without progress at the relay
_ANSWER_BYTES_MAX = 4_096


class RelayRejectedError(SporeError):
    """The relay cannot deliver the artifact."""

    code = Code.PEER_REJECTED


class Relay:
    """Tries the relay nodes in order."""

    def __init__(self, kit: TransportContext) -> None:
        self._kit = kit

    def missing(self) -> str:
        return ""

    def fetch(self, order: Order, nodes: tuple[NodeId, ...]) -> str:
        reasons = []
        for node in nodes:
            if not (why := self._by(order, node)):
                return ""
            reasons.append(why)
        return sentence_of("; ".join(reasons) or "no node reaches both sides")

    def _by(self, order: Order, node: NodeId) -> str:
        try:
            self._until_there(order, node)
            why = self._kit.fetcher(order, (node,)).run()
            if not why:
                self._ask(order, node, done=True)
            return why
        except (StreamBrokenError, RelayRejectedError) as error:
            order.job.go_on()
            return sentence_of(error)

    def _until_there(self, order: Order, node: NodeId) -> None:
        """Wait until the relay has the artifact. Raises RelayRejectedError and StreamBrokenError."""
        before, moved_at = -1, time.monotonic()
        while True:
            order.meter.enter(CONNECTING)
            told = self._ask(order, node)
            if told.get("here"):
                return
            done = told.get("bytes_done")
            if isinstance(done, int) and done > before:
                before, moved_at = done, time.monotonic()
                order.meter.moved(0)  # progress at the relay prevents the stall timeout
            if time.monotonic() - moved_at > STALL_SECONDS:
                raise RelayRejectedError(f"{node} made no progress relaying it for {STALL_SECONDS:.0f} s")
            time.sleep(ASK_SECONDS)

    def _ask(self, order: Order, node: NodeId, done: bool = False) -> dict[str, object]:
        connection = self._kit.connections.take(node, order.job)
        kept = False
        try:
            told = _answer(connection, f"/v1/relay/{order.record.digest.hex()}{'/done' if done else ''}")
            kept = True
            return told
        except RelayRejectedError:
            kept = True
            raise
        finally:
            (self._kit.connections.give_back if kept else self._kit.connections.drop)(connection, order.job)


def _answer(connection: Connection, path: str) -> dict[str, object]:
    connection.send_request("POST", path, {"Content-Length": "0"})
    head = connection.read_answer(connection.stream.patience.stall_seconds)
    if head.status != 200:
        raise RelayRejectedError(connection.read_sentence(head))
    if head.length > _ANSWER_BYTES_MAX:
        raise StreamBrokenError(f"{connection.peer} answered with {head.length} bytes")
    try:
        return dict(json.loads(connection.stream.read(head.length)))
    except (ValueError, TypeError) as error:
        raise StreamBrokenError(f"{connection.peer} sent a malformed response: {error}") from error
