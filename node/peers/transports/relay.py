"""Downloads through a relay node that reaches both sides, when neither side can dial the other.

On `POST /v1/relay/{digest}`, the relay fetches the artifact into its staging and reports progress. It serves the
artifact until the requester confirms it or stops asking (see `relay_server`). The relay never becomes a holder.

The relay does not stream, because both legs would have to keep pace, one failure would break both, and the first leg
may have to be an upload.
"""

import json
import time

from node.peers.content.progress import CONNECTING
from node.peers.content.stream import StreamBrokenError, sentence_of
from node.peers.transports.base import FetchRequest, Transport
from protocol.errors import Code, SporeError
from protocol.values import NodeId

FIRST_ASK_SECONDS = 0.02  # between polls of the relay's progress; a small artifact is there after a few round trips
ASK_SECONDS = 0.5  # that pause doubles up to this
STALL_SECONDS = 60.0  # without progress at the relay
_ANSWER_BYTES_MAX = 4_096


class RelayRejectedError(SporeError):
    """The relay cannot deliver the artifact."""

    code = Code.PEER_REJECTED


class Relay(Transport):
    def fetch(self, request: FetchRequest, nodes: tuple[NodeId, ...]) -> str:
        reasons = []
        for node in nodes:
            if not (why := self._by(request, node)):
                return ""
            reasons.append(why)
        return sentence_of("; ".join(reasons))

    def _by(self, request: FetchRequest, node: NodeId) -> str:
        try:
            self._wait_until_fetched(request, node)
            why = self._context.fetcher(request, (node,)).run()
            if not why:
                self._ask(request, node, done=True)
            return why
        except (StreamBrokenError, RelayRejectedError) as error:
            request.job.raise_if_cancelled()
            return sentence_of(error)

    def _wait_until_fetched(self, request: FetchRequest, node: NodeId) -> None:
        """Wait until the relay has the artifact. Raises RelayRejectedError and StreamBrokenError."""
        before, moved_at = -1, time.monotonic()
        pause_seconds = FIRST_ASK_SECONDS
        while True:
            request.meter.enter(CONNECTING)
            result = self._ask(request, node)
            if result.get("here"):
                return
            done = result.get("bytes_done")
            if isinstance(done, int) and done > before:
                before, moved_at = done, time.monotonic()
                request.meter.moved(0)  # progress at the relay prevents the stall timeout
            if time.monotonic() - moved_at > STALL_SECONDS:
                raise RelayRejectedError(f"{node} made no progress relaying the artifact for {STALL_SECONDS:.0f} s")
            time.sleep(pause_seconds)
            pause_seconds = min(ASK_SECONDS, 2 * pause_seconds)

    def _ask(self, request: FetchRequest, node: NodeId, done: bool = False) -> dict[str, object]:
        """Poll the relay. A response is not reported as a success, which would reset the count of wrong downloads."""
        connections = self._context.connections
        path = f"/v1/relay/{request.record.digest.hex()}{'/done' if done else ''}"
        may_be_stale = False
        try:
            with connections.using(node, request.job) as connection:
                may_be_stale = connection.reused
                connection.send_request("POST", path, {"Content-Length": "0"})
                head = connection.read_response(connection.stream.timeouts.stall_seconds)
                if head.status == 200:
                    return _parse(node, connection.read_body(head, _ANSWER_BYTES_MAX))
                refusal = connection.read_error(head)
        except StreamBrokenError as error:
            if not (may_be_stale or request.job.cancelled):
                connections.failed(node, error)
            raise
        raise RelayRejectedError(refusal)


def _parse(node: NodeId, body: bytes) -> dict[str, object]:
    try:
        return dict(json.loads(body))
    except (ValueError, TypeError) as error:
        raise StreamBrokenError(f"{node} sent a malformed response: {error}") from error
