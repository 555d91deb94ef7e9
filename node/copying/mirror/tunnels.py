"""Relays a directory sync over a connection between two agents. The remote agent starts the remote sync process.

That process is separate, so that it shares neither memory, the GIL nor database locks with the agent. To reach a node
that accepts no connections, the caller publishes a record `spore/calls/NODE/CALLER`, and that node connects back.
"""

import asyncio
import json
import math
import secrets
import select
import socket
import subprocess
import threading
import time
from collections import defaultdict
from concurrent.futures import Future
from contextlib import closing, suppress
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote

from node.base.host.daemon_calls import start_thread
from node.base.ipc.address import peer_user, user_name
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.context.polling import next_poll
from node.peers.content.client import Job
from node.peers.content.http1 import MIRROR_PATH, Head, response_head
from node.peers.content.stream import PIECE_BYTES, Stream, StreamBrokenError, reason_for, sentence_of
from protocol.effects import Report
from protocol.errors import Code
from protocol.events import Declare
from protocol.fleet import RESERVED_KIND

if TYPE_CHECKING:
    from node.context.context import AgentContext

SERVED_MAX = 24  # of the listener's 64 bulk connections (48 per address); the rest is for artifacts
OPENED_MAX = 256  # by local users; each needs one of the 512 threads that the systemd unit allows
CALLS = f"{RESERVED_KIND}/calls"
CALLS_MAX = 10_000  # one record per node that has ever called
CALL_SECONDS, CALL_POLL_SECONDS = 20.0, 0.5  # timeout for a call-back; interval of polling for calls
CHECK_SECONDS = 2.0  # between checks that an idle tunnel is still permitted
SILENT_SECONDS = 45  # timeout for a TCP acknowledgement from the peer
WRITTEN_SECONDS = 60.0  # minimum interval of one mirror's write events, so that saves do not flood `events`
PRIORITY = "low"  # artifacts take precedence
USER, GUEST, CALL = "spore-user", "spore-guest", "spore-call"


class Tunnels:
    """Relays syncs between agents. `open` and `answer_calls` run on the event loop, everything else in threads."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._served, self._opened = threading.Semaphore(SERVED_MAX), threading.Semaphore(OPENED_MAX)
        self._calls: dict[tuple[str, str], tuple[socket.socket, Future[None]]] = {}
        self._calling: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)  # one call at a time per node

    async def open(self, node: str, guest: bool, sock: socket.socket) -> None:
        """Connect a duplicate of the local client's socket to a new sync process on `node`. Raises ApiError."""
        context, members = self._context, self._context.core.members
        requester = {USER: quote(user_name(peer_user(sock))), GUEST: str(int(guest))}
        if not members.is_member(node):
            message = f"no node {node} is known here (see `spore peers`); for SSH, write USER@{node}"
            raise ApiError(message, EXIT_USAGE, code=Code.UNKNOWN_NODE)
        if guest and node in (context.node, *context.fleet.nfs_members(context.node), *members.root_peers()):
            raise ApiError(f"the files of {node} are on this machine; copy them with your own rights", EXIT_USAGE)
        if node != context.node and not context.address_of(node):
            async with self._calling[node]:
                await self._call(node, requester, sock)
            return
        if not self._opened.acquire(blocking=False):
            raise ApiError(f"this node already has {OPENED_MAX} mirror tunnels open", code=Code.LIMIT_EXCEEDED)
        standing: Future[None] = Future()
        standing.set_running_or_notify_cancel()
        start_thread("mirror", self._run_outgoing, node, requester, sock.dup(), standing)
        await asyncio.wrap_future(standing)

    def _run_outgoing(self, node: str, requester: dict[str, str], sock: socket.socket, standing: Future[None]) -> None:
        try:
            with sock:
                if node == self._context.node:
                    self._start_endpoint(node, requester, sock)
                    standing.set_result(None)
                    return
                with closing(self._dial(node, requester)) as stream:
                    standing.set_result(None)
                    self._forward(stream, sock)
        except (ApiError, StreamBrokenError, OSError) as error:
            standing.set_exception(error if isinstance(error, ApiError) else ApiError(reason_for(error)))
        finally:
            self._opened.release()

    def _dial(self, node: str, headers: dict[str, str]) -> Stream:
        connection = self._context.transfers.connections.take(node, Job(), fresh=True)
        try:
            connection.send_request("POST", MIRROR_PATH, headers)
            head = connection.read_response(connection.stream.timeouts.stall_seconds)
            if head.status != 200:
                raise ApiError(connection.read_error(head), code=Code.PEER_REJECTED)
        except BaseException:
            connection.stream.close()
            raise
        return connection.stream

    async def _call(self, node: str, requester: dict[str, str], sock: socket.socket) -> None:
        context = self._context
        if not context.core.members.is_alive(node):
            raise ApiError(f"{node} is down", code=Code.PEER_UNREACHABLE)
        if not context.core.members.own.address:
            raise ApiError(f"neither {context.node} nor {node} has an address that the other could dial", EXIT_USAGE)
        word, answered = secrets.token_hex(8), Future[None]()
        answered.set_running_or_notify_cancel()
        self._calls[node, word] = sock.dup(), answered
        context.post(Declare(0, f"{CALLS}/{node}/{context.node}", (*requester.items(), (CALL, word))))
        try:
            await asyncio.wait_for(asyncio.wrap_future(answered), CALL_SECONDS)
        except TimeoutError:
            message = f"{node} did not connect back: it may be down"
            raise ApiError(message, code=Code.PEER_UNREACHABLE) from None
        finally:
            if unanswered := self._calls.pop((node, word), None):
                unanswered[0].close()

    def serve(self, stream: Stream, head: Head) -> str:
        """Serve a tunnel until it ends and return "", or return at once with the reason for rejecting it."""
        if not self._served.acquire(blocking=False):
            return f"it serves {SERVED_MAX} mirrors already"
        try:
            if CALL not in head.headers:
                self._forward_to_endpoint(stream, head.headers, response_head(200, {}))
            elif call := self._calls.pop((stream.peer, head.headers[CALL]), None):
                with call[0] as sock:
                    stream.send(response_head(200, {}))
                    call[1].set_result(None)
                    self._forward(stream, sock)
            else:
                return "the mirror that requested this connection has stopped waiting for it"
        except OSError as error:
            return f"its mirror endpoint cannot be started: {sentence_of(error)}"
        finally:
            self._served.release()
        return ""

    async def answer_calls(self) -> None:
        context, heard = self._context, dict[str, int]()
        while True:
            dialled = context.core.members.own.address
            await next_poll(CALL_SECONDS if dialled else CALL_POLL_SECONDS)
            for call in () if dialled else context.manifest.below(f"{CALLS}/{context.node}", CALLS_MAX):
                if call.hlc > heard.get(call.name, 0) and context.core.members.is_alive(call.origin):
                    heard[call.name] = call.hlc
                    requester = {key: quote(unquote(str(text))) for key, text in call.meta}
                    start_thread("mirror", self._call_back, call.origin, requester)

    def _call_back(self, node: str, requester: dict[str, str]) -> None:
        if self._served.acquire(timeout=CALL_SECONDS):
            with (
                suppress(ApiError, StreamBrokenError, OSError),
                closing(self._dial(node, {CALL: requester.get(CALL, "")})) as stream,
            ):
                self._forward_to_endpoint(stream, requester)
            self._served.release()

    def _forward_to_endpoint(self, stream: Stream, requester: dict[str, str], answer: bytes = b"") -> None:
        near, far = socket.socketpair()
        with near, far:
            self._start_endpoint(stream.peer, requester, far)
            far.close()
            stream.send(answer)
            self._forward(stream, near)

    def _start_endpoint(self, node: str, requester: dict[str, str], sock: socket.socket) -> None:
        from node.base.host.interpreter import python_running
        from node.copying.mirror.permissions import node_access

        context = self._context
        user = unquote(requester.get(USER, ""))[:64]
        mounter = (*python_running("node.copying.bucket_jobs.mount_request"), str(context.directory.absolute()))
        access = node_access(context)._replace(who=f"{user}@{node}", guest=requester.get(GUEST) != "0", mounter=mounter)
        command = [*python_running("node.copying.mirror.endpoint.service", "-S"), json.dumps(access._asdict())]
        process = subprocess.Popen(command, stdin=sock.fileno(), stdout=sock.fileno(), stderr=subprocess.PIPE)
        start_thread("mirror", self._report, process)

    def _report(self, end: subprocess.Popen[bytes]) -> None:
        written_at = -math.inf
        with end:
            for line in end.stderr or ():
                try:
                    level, event, message = json.loads(line)
                except ValueError, TypeError:
                    level, event, message = "error", "mirror_fault", line.decode(errors="replace").rstrip()
                if event == "mirror_written":
                    if time.monotonic() - written_at < WRITTEN_SECONDS:
                        continue
                    written_at = time.monotonic()
                self._context.report_from_thread(Report(level, event, sentence_of(message)))

    def _forward(self, stream: Stream, sock: socket.socket) -> None:
        """Forward bytes until either side closes, the peer dies or is revoked, or the routing settings change.

        One thread serves both directions, because the endpoints never send much at the same time.
        """
        context, poll = self._context, select.poll()
        pace = context.throttle.pace(stream.peer, id(stream), PRIORITY)
        routing = context.fleet.routing_for(context.node)
        was_alive, checked = False, 0.0
        with suppress(StreamBrokenError, OSError):
            stream.keep_alive(SILENT_SECONDS)
            sock.settimeout(SILENT_SECONDS)
            for each in (stream, sock):
                poll.register(each, select.POLLIN)
            ready: dict[int, int] = {}
            while True:
                for arrived in stream.arrived(stream.fileno() in ready):
                    with suppress(BrokenPipeError):  # the endpoint's error message is read next
                        sock.sendall(arrived)
                ready = dict(poll.poll(CHECK_SECONDS * 1000))
                if time.monotonic() - checked >= CHECK_SECONDS:
                    context.contexts.check(stream.certificate)
                    alive, checked = stream.peer in context.core.members.alive, time.monotonic()
                    if (was_alive and not alive) or context.fleet.routing_for(context.node) != routing:
                        return
                    was_alive = alive
                if sock.fileno() in ready:
                    if not (piece := sock.recv(PIECE_BYTES)):
                        return
                    stream.send(piece, pace)
