"""The client and server of `POST /v1/rows`, with which one node asks another to query the databases that it holds.

The request is JSON with `table`, `column`, `key` (or null), hexadecimal `digests`, a timeout in `seconds`, and
optionally `counted_bytes_max`. The response lists `[state, has_key, rows, why]` for each digest.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import asdict, dataclass

from node.peers.pki.admission import PeerRejectedError
from node.peers.pki.tls import WEB_ALPN, IdentityContexts, shown_certificate
from node.peers.sessions.dialer import explain_dial_error, route_to
from node.sqlite.copies import KEY_CHARACTERS_MAX, TIME_IS_UP, Copies, QueryResult, RowQuery
from protocol.errors import Code, CodedError, Reason
from protocol.fleet import split_address
from protocol.values import DIGEST_BYTES, Digest, NodeId

DIGESTS_MAX = 64  # per request: 4 KiB of the 16 KiB limit
SECONDS_MAX = 3600.0  # bounds the work done for a client that has disconnected
DIAL_SECONDS = 5.0  # a hung node must leave time to ask another
LATE_SECONDS = 2.0  # network delay allowed after the server's deadline
ANSWER_BYTES_MAX = 1 << 20  # 64 explanations, each of which may include a path
PIECE_BYTES = 1 << 20  # the size of one read from a response body
WHY_CHARACTERS_MAX = 300


class QueryFailedError(CodedError):
    """A request to another node failed."""

    code = Code.PEER_UNREACHABLE


async def answer(copies: Copies, body: bytes) -> list[QueryResult]:
    """Run a peer's query on the local database copies. Raises ValueError if the request is invalid."""
    match json.loads(body):
        case {
            "table": str(table),
            "column": str(column),
            "key": str() | None as key,
            "digests": list(listed),
            "seconds": int() | float() as seconds,
            "counted_bytes_max": int(counted_bytes_max),
        } if len(listed) <= DIGESTS_MAX and 0 <= seconds <= SECONDS_MAX and all(map(is_usable, (table, column, key))):
            digests = [bytes.fromhex(str(each)) for each in listed]
            if all(len(digest) == DIGEST_BYTES for digest in digests):
                return await copies.look(digests, RowQuery(table, column, key, counted_bytes_max), seconds)
    raise ValueError("a database query needs table, column, key, digests, seconds and counted_bytes_max, within bounds")


def is_usable(text: str | None) -> bool:
    """Return whether a key or name can be passed to SQLite: bounded, without NUL or lone surrogates."""
    if text is None:
        return True
    return 0 < len(text) <= KEY_CHARACTERS_MAX and not any(c == "\0" or "\ud800" <= c <= "\udfff" for c in text)


async def ask(
    contexts: IdentityContexts,
    node: NodeId,
    address: str,
    digests: Sequence[Digest],
    question: RowQuery,
    seconds: float,
) -> list[QueryResult]:
    """Send a query, and return one result per digest. Raises QueryFailedError."""
    seconds = min(seconds, SECONDS_MAX)
    until = asyncio.get_running_loop().time() + seconds + LATE_SECONDS
    body = json.dumps(
        {**asdict(question), "seconds": seconds, "digests": [digest.hex() for digest in digests]}
    ).encode()
    async with request(contexts, node, address, "POST /v1/rows", body, seconds + LATE_SECONDS) as response:
        async with asyncio.timeout_at(until):
            answered = await response.read_all(ANSWER_BYTES_MAX)
    return _read(answered, len(digests))


@dataclass(frozen=True, slots=True)
class Response:
    """The status of an HTTP response, and its body."""

    status: bytes
    reader: asyncio.StreamReader
    stall_seconds: float

    async def read(self) -> bytes:
        """Return the next piece of the body, or b"" at its end."""
        async with asyncio.timeout(self.stall_seconds):
            return await self.reader.read(PIECE_BYTES)

    async def read_all(self, bytes_max: int) -> bytes:
        """Return the body, or only its beginning once that has exceeded `bytes_max`."""
        body = bytearray()
        while len(body) <= bytes_max and (piece := await self.read()):
            body += piece
        return bytes(body)


@asynccontextmanager
async def request(
    contexts: IdentityContexts, node: NodeId, address: str, line: str, body: bytes, seconds: float
) -> AsyncIterator[Response]:
    """Send one request, such as "GET /path", after checking that the peer is `node`. Raises QueryFailedError.

    The request is HTTP/1.0, so the response ends with the connection. `seconds` limits each wait for data.
    """
    try:
        async with asyncio.timeout(min(DIAL_SECONDS, seconds)):
            route = await route_to(split_address(address), DIAL_SECONDS)
            reader, writer = await asyncio.open_connection(**route, ssl=contexts.client(WEB_ALPN), limit=PIECE_BYTES)
        with closing(writer):
            contexts.check(shown_certificate(writer), expected_node=node)
            writer.write(b"%b HTTP/1.0\r\nContent-Length: %d\r\n\r\n%b" % (line.encode(), len(body), body))
            async with asyncio.timeout(seconds):
                head = await reader.readuntil(b"\r\n\r\n")
            yield Response(head.partition(b" ")[2][:3], reader, seconds)
    except asyncio.IncompleteReadError, asyncio.LimitOverrunError:
        raise QueryFailedError("it hung up") from None
    except TimeoutError:
        raise QueryFailedError("it did not answer in time", Code.TIMEOUT) from None
    except PeerRejectedError as refusal:
        raise QueryFailedError(refusal.message, refusal.code) from refusal
    except OSError as error:
        raise QueryFailedError(f"{address}: {explain_dial_error(error).message}") from error


def _read(answered: bytes, count: int) -> list[QueryResult]:
    try:
        rows = json.loads(answered)
    except ValueError, RecursionError:
        rows = None
    answers = [_looked(row) for row in rows] if isinstance(rows, list) else []
    if len(answers) != count:
        said = answered[:WHY_CHARACTERS_MAX].decode(errors="replace").strip()
        raise QueryFailedError(f"it answered: {said}" if said else "it hung up")
    return answers


def _looked(row: object) -> QueryResult:
    """Parse one result row from a peer, ignoring extra fields. Rows carry no error code, so one is inferred."""
    match row:
        case ["done" | "skipped" | "failed" as state, bool(has_key), int() | None as rows, str(why), *_]:
            code = Code.NOT_FOUND if state == "skipped" else Code.TIMEOUT if why == TIME_IS_UP else Code.UNAVAILABLE
            return QueryResult(state, has_key, rows, Reason(code, why[:WHY_CHARACTERS_MAX]))
    return QueryResult("failed", why=Reason(Code.PROTOCOL_ERROR, "its response is invalid"))
