"""Serves one client of the local socket: reads requests ahead, runs them concurrently, and responds as each finishes.

Requests in flight, buffered content and unread responses are bounded: at a bound, the connection stops reading. When
the client disconnects, its requests are cancelled.
"""

import asyncio
import json
import logging
import select
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from blake3 import blake3

from node.agent.api.content import Content
from node.agent.api.passed_files import PassedContent, spans_of
from node.agent.api.unordered import Placed
from node.base.host.tasks import cancel_and_wait
from node.base.ipc.address import BLOCK_BYTES, INLINE_BYTES_MAX, LINE_BYTES_MAX, widen
from node.base.ipc.errors import EXIT_USAGE, ApiError, CommandError
from node.base.ipc.folder_names import names_folder, shown
from node.base.ipc.interface import JsonObject, PutRequest, SocketApi
from node.base.ipc.requests import BadRequestError, Id, Request, read_request
from node.context.polling import wait_at_most
from protocol.errors import Code, Reason, code_of, reason_of, with_codes
from protocol.names import InvalidNameError
from storage.manifest.queries import InvalidQueryError

REQUESTS_MAX = 1024  # in flight; allows 3,000 puts per second if receipts take 0.3 s
CONTENT_BYTES_MAX = 16 << 20  # for small puts in flight, 1,024 of 16 KiB; a large put stays in the socket
READ_BUFFER_BYTES = 256 << 10  # asyncio receives at most this much at once, and buffers twice as much
UNREAD_BYTES_MAX = 1 << 20  # with more unread response bytes, no further request is read
ROWS_BETWEEN_TURNS = 200  # rows sent before yielding to the event loop
LINE_SECONDS = 1.5  # for the rest of a partial line; granted twice, because this process may have been paused
DISCONNECT_POLL_SECONDS = 0.25  # between checks whether a client that stopped sending has disconnected

_ENCODE = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode  # `json.dumps` builds one per call
_LOGGER = logging.getLogger("spore")


class Connection:
    """Serves one client. `user` is 0 for root and the agent's user, who may send destructive requests."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        api: SocketApi,
        *,
        user: int,
        halted: Callable[[], str] = str,
    ) -> None:
        self._halted = halted
        self._reader, self._writer, self._api, self._user = reader, writer, api, user
        self._warnings: dict[Id, str] = {}  # for the first line of each response
        self._tasks: set[asyncio.Task[None]] = set()
        self._content_bytes = 0
        self._ended = asyncio.Event()  # set whenever a request finishes
        self._outgoing: list[bytes] = []
        self._flushing = False

    async def serve(self) -> None:
        try:
            while (line := await self._line()) is not None:
                await self._take(line)
            await self._until(lambda: not self._tasks)
        except ConnectionError, asyncio.IncompleteReadError:
            pass  # the client disconnected, possibly in the middle of a put
        except asyncio.CancelledError:
            self._writer.transport.abort()  # a client that reads nothing must not delay the agent's shutdown
            raise
        finally:
            await self._close()

    async def _close(self) -> None:
        try:
            await cancel_and_wait(*self._tasks)
        except asyncio.CancelledError:
            self._writer.transport.abort()
            raise
        self._flush()
        await close_writer(self._writer)

    # --- reading ---

    async def _line(self) -> bytes | None:
        """Return the next line, or None at the end. A client may be idle between lines, but not within one."""
        first = await self._reader.read(1)
        if first in (b"", b"\n"):
            return first or None
        for _ in range(2):
            try:
                async with asyncio.timeout(LINE_SECONDS):
                    return first + await self._reader.readuntil(b"\n")
            except TimeoutError:
                continue
            except asyncio.IncompleteReadError as end:
                return first + end.partial
            except asyncio.LimitOverrunError:
                await self._drop_long_line()
                return b""
        self._refuse(
            None, BadRequestError(f"a request has at most {LINE_BYTES_MAX} bytes and ends with a newline; none arrived")
        )
        return None

    async def _drop_long_line(self) -> None:
        """Refuse a line that overflows the buffer at once, without waiting for its end, and then discard it."""
        self._refuse(
            None, BadRequestError(f"a request has at most {LINE_BYTES_MAX} bytes in its line; send content after it")
        )
        while True:
            try:
                await self._reader.readuntil(b"\n")
                return
            except asyncio.LimitOverrunError as overrun:
                await self._reader.readexactly(overrun.consumed)

    async def _take(self, line: bytes) -> None:
        """Read one request with its content, and start it."""
        if not line.strip():
            return
        try:
            request = read_request(line, self._api.routes)
            if request.destructive and self._user:
                message = f"only the agent's user and root may {request.command}; use sudo"
                raise BadRequestError(
                    Reason(Code.PERMISSION_DENIED, message), request.id, request.arguments.get("size", 0)
                )
        except BadRequestError as error:
            self._refuse(error.request_id, error)
            if error.skip_bytes is None:
                raise ConnectionResetError("the start of the next line is unknown") from None
            await self._skip(error.skip_bytes)
            await self._drain()
            return
        if self._writer.transport.get_write_buffer_size() > UNREAD_BYTES_MAX:
            await self._drain()
        if request.command == "put":
            await self._take_put(request)
        elif request.command in ("tunnel", "transfer"):
            await self._hand_over(request)
        else:
            await self._until(lambda: len(self._tasks) < REQUESTS_MAX)
            self._begin(self._perform(request), 0)

    async def _hand_over(self, request: Request) -> None:
        """Run the connection's last request, which hands the socket over to a mirror or a transfer."""
        await self._until(lambda: not self._tasks)
        cast(asyncio.Transport, self._writer.transport).pause_reading()
        with self._answering(request.id):
            sock = self._writer.get_extra_info("socket")
            self._answer(request.id, await self._api.route(request.command)(**self._arguments(request), sock=sock))
        raise ConnectionResetError

    async def _take_put(self, request: Request) -> None:
        put = PutRequest(**self._arguments(request))
        small = put.size if put.size <= INLINE_BYTES_MAX else 0
        await self._until(lambda: len(self._tasks) < REQUESTS_MAX and self._content_bytes + small <= CONTENT_BYTES_MAX)
        if put.size <= INLINE_BYTES_MAX and not put.files:
            self._begin(self._put(request.id, put, await self._reader.readexactly(put.size)), small)
        else:
            await self._stream_in(request.id, put)

    async def _stream_in(self, request_id: Id, put: PutRequest) -> None:
        """Start a large put, and leave the socket to its thread until the content has arrived or the put has failed."""
        transport = cast(asyncio.Transport, self._writer.transport)
        content = self._content(request_id, put, await self._buffered(transport, put.size))
        task = self._begin(self._put(request_id, put, content), 0)
        if not content.left:
            transport.resume_reading()
            return
        try:
            await self._until(lambda: not content.left or content.is_cut or task.done())
        except BaseException:
            task.cancel()
            raise
        finally:
            if content.left:
                await content.cut()
        transport.resume_reading()
        await self._skip(content.left)

    def _content(self, request_id: Id, put: PutRequest, head: bytes) -> Content:
        """Return the content of a large put. Call this while the socket is paused: asyncio would drop descriptors."""
        soon = asyncio.get_running_loop().call_soon_threadsafe
        sock, wake = self._writer.get_extra_info("socket"), partial(soon, self._ended.set)
        if not put.files:
            return Content(head, put.size - len(head), sock, wake)

        def report(taken: int, ready: bool) -> None:
            soon(self._send, {"id": request_id, "more": True, "answer": {"taken": taken, "ready": ready}})

        with self._answering(request_id):
            spans = spans_of(put.files, put.size)
            if head:
                raise ApiError("put: with 'files', wait for the first row before you send content", EXIT_USAGE)
            report(0, True)
            return PassedContent(put.size, sock, wake, spans, report)
        raise ConnectionResetError("the start of the next line is unknown")

    async def _buffered(self, transport: asyncio.Transport, size_max: int) -> bytes:
        """Pause the socket, and take what was already read from it. A put may be refused before its first byte."""
        transport.pause_reading()
        try:
            async with asyncio.timeout(0):  # the read does not suspend unless the buffer is empty
                if not (head := await self._reader.read(size_max)):
                    raise ConnectionResetError
        except TimeoutError:
            return b""
        transport.pause_reading()  # the reader resumes a transport that it had paused itself
        return head

    async def _skip(self, size: int) -> None:
        while size:
            block = await self._reader.read(min(BLOCK_BYTES, size))
            if not block:
                raise ConnectionResetError
            size -= len(block)

    # --- performing ---

    def _begin(self, work: Coroutine[Any, Any, None], content_bytes: int) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        self._content_bytes += content_bytes

        def ended(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            self._content_bytes -= content_bytes
            self._ended.set()

        task.add_done_callback(ended)
        return task

    async def _put(self, request_id: Id, put: PutRequest, content: bytes | AsyncIterator[bytes]) -> None:
        with self._answering(request_id):
            self._answer(request_id, await self._api.route("put_share" if put.share else "put")(put, content))

    async def _perform(self, request: Request) -> None:
        await asyncio.sleep(0)  # do not overtake an earlier small put, which waits one loop iteration
        with self._answering(request.id):
            command, arguments = request.command, self._arguments(request)
            selector = request.route.reads
            if selector is not None and (warning := await self._api.refresh(arguments.get(selector) or "")):
                self._warnings[request.id] = warning
            # `rm` resolves the name itself, and the name of a `take` does not include the kind.
            if arguments.get("name") and command not in ("rm", "take", "saves"):
                arguments["name"] = self._api.record_name(arguments["name"])
            if command == "get":
                await self._get(request.id, **arguments)
            elif command in ("part", "read"):
                await self._stream_out(request.id, *await self._api.route(command)(**arguments))
            elif isinstance(result := self._api.route(command)(**arguments), AsyncIterator):
                await self._rows(request.id, result)
            else:
                self._answer(request.id, await result)

    def _arguments(self, request: Request) -> dict[str, Any]:
        return {**request.arguments, **({"user": self._user} if request.route.takes_user else {})}

    async def _get(self, request_id: Id, check: bool, **arguments: Any) -> None:
        facts, blocks = await self._api.route("get")(**arguments)
        is_checked = check and facts["blake3"] and not facts.get("verified")
        await self._stream_out(request_id, facts, _checked(facts, blocks) if is_checked else blocks)

    async def _rows(self, request_id: Id, rows: AsyncIterator[JsonObject]) -> None:
        """Send each row as a JSON line with `"more": true`, then a final line without a row."""
        count = 0
        try:
            async for row in rows:
                self._require_running()
                self._send({"id": request_id, "more": True, "answer": row})
                count += 1
                if count % ROWS_BETWEEN_TURNS == 0:
                    await self._drain()
                    await asyncio.sleep(0)
            self._require_running()
            self._send({"id": request_id})
        finally:
            await _close(rows)

    async def _stream_out(self, request_id: Id, facts: JsonObject, blocks: AsyncIterator[bytes | Placed]) -> None:
        """Send the metadata line, then each block preceded by a line with its size, then a final line."""
        try:
            widen(self._writer.get_extra_info("socket"))
            self._writer.transport.set_write_buffer_limits(0)  # a drain then sends all, so a block may be reused
            self._send({"id": request_id, "more": True, "answer": facts})
            async for block in blocks:
                content, place = (block.content, {"at": block.offset}) if isinstance(block, Placed) else (block, {})
                self._send({"id": request_id, "more": True, "bytes": len(content), **place})
                self._flush()
                if not self._writer.is_closing():
                    self._writer.write(memoryview(content))  # a view, so that only what does not fit is copied
                await self._drain()
            self._send({"id": request_id})
        finally:
            await _close(blocks)

    # --- responding ---

    def _answer(self, request_id: Id, answer: JsonObject | list[JsonObject]) -> None:
        self._require_running()
        self._send({"id": request_id, "answer": answer})

    def _require_running(self) -> None:
        """Raise ApiError if the agent has halted after a fault, because its in-memory state may be wrong."""
        if why := self._halted():
            raise ApiError(why)

    def _refuse(self, request_id: Id, error: CommandError) -> None:
        self._send(error_line(request_id, error))

    @contextmanager
    def _answering(self, request_id: Id) -> Iterator[None]:
        """Turn an exception in the block into an error response to the client. A cancelled request gets none."""
        try:
            yield
        except ConnectionError as error:  # usually the client's, so it is not logged; otherwise the client is waiting
            self._refuse(request_id, ApiError(f"the request was interrupted: {error!r}", code=code_of(error)))
        except ApiError as error:
            self._refuse(request_id, error)
        except (InvalidNameError, InvalidQueryError) as error:
            self._refuse(request_id, ApiError(reason_of(error), EXIT_USAGE))
        except Exception as error:
            _LOGGER.error("api: a request failed: %r", error, exc_info=error)
            message = f"the agent failed to handle this request ({type(error).__name__}: {error}); see the agent's log"
            self._refuse(request_id, ApiError(message, code=code_of(error)))

    def _send(self, line: JsonObject) -> None:
        """Queue a line. The lines of one loop iteration are written together, with one system call."""
        if warning := self._warnings.pop(line.get("id"), ""):
            line = {**line, "warning": warning}
        encoded = _ENCODE(line)
        lacks_codes = encoded.count('"why":') != encoded.count('"why_code":')
        if lacks_codes or names_folder(encoded):  # most lines need neither change, and are not copied
            line = with_codes(line)
            encoded = _ENCODE(shown(line) if names_folder(encoded) else line)
        self._outgoing.append(encoded.encode() + b"\n")
        if not self._flushing:
            self._flushing = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        outgoing, self._outgoing = self._outgoing, []
        if outgoing and not self._writer.is_closing():
            self._writer.write(b"".join(outgoing))

    async def _drain(self) -> None:
        self._flush()
        await self._writer.drain()

    # --- waiting ---

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait for requests to end until the condition holds. Raises ConnectionResetError when the client is gone."""
        while not condition():
            self._ended.clear()
            await wait_at_most(self._ended, DISCONNECT_POLL_SECONDS)
            if not condition() and self._gone():
                raise ConnectionResetError

    def _gone(self) -> bool:
        """Whether the client has disconnected. A client that only stopped sending (`nc -N`) still gets responses."""
        sock = self._writer.get_extra_info("socket")
        if sock is None or sock.fileno() < 0:
            return True
        poll = select.poll()
        poll.register(sock.fileno(), 0)  # poll always reports a hang-up
        return bool(poll.poll(0))


def error_line(request_id: Id, error: CommandError) -> JsonObject:
    return {"id": request_id, "error": error.message, "code": error.code, "exit": error.exit_code}


async def close_writer(writer: asyncio.StreamWriter) -> None:
    """Close a connection after its client has read all output, or immediately if the caller is cancelled."""
    writer.close()
    try:
        await asyncio.shield(writer.wait_closed())
    except ConnectionError:
        pass  # the client closed first
    except asyncio.CancelledError:
        writer.transport.abort()
        raise


async def _checked(facts: JsonObject, blocks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Verify a download's checksum for a client that cannot. Raises ApiError after the last block on a mismatch."""
    hasher = blake3()
    try:
        async for block in blocks:
            await asyncio.to_thread(hasher.update, block)
            yield block
    finally:
        await _close(blocks)
    if hasher.hexdigest() != facts["blake3"]:
        raise ApiError(
            f"the bytes of {facts['name']} came wrong (checksum mismatch); run `spore verify`",
            code=Code.CHECKSUM_MISMATCH,
        )


async def _close(iterator: AsyncIterator[Any]) -> None:
    """Close an unfinished generator, which may hold files and query pages open."""
    close = getattr(iterator, "aclose", None)
    if close is not None:
        await close()
