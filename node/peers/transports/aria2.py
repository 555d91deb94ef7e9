"""Downloads large artifacts from several nodes with `aria2c`, using one process per fetch, controlled by RPC.

aria2 fetches `/v1/blob/{digest}` from all sources with this node's client certificate. Each source applies its own rate
limit. Server certificates are not checked, because aria2 would match them against host names, which nodes lack. This is
safe: the server receives no secret, and the download is rehashed.
"""

import http.client
import json
import os
import secrets
import socket
import time
from pathlib import Path
from typing import Any, NamedTuple

from node.base.host.http_request import http_request
from node.peers.content.progress import CONNECTING, NETWORK
from node.peers.content.stream import sentence_of
from node.peers.content.throttle import PRIORITY_HEADER
from node.peers.transports.base import FetchRequest, Transport
from node.peers.transports.scratch import FILE, Scratch, ScratchRejectedError, absorb, scratch_for
from node.peers.transports.subprocesses import POLL_SECONDS, Program, ProgramFailedError
from protocol.values import NodeId
from storage.errors import StoreError

START_SECONDS = 10.0  # for the RPC server to respond
STALL_SECONDS = 60.0  # without a byte from any source
SOURCES_MAX = 8  # more connections would only move the bottleneck to the local disk
CONFIG = "aria2.conf"
_JSON = {"Content-Type": "application/json"}


class Aria2(Transport):
    PROGRAMS = ("aria2c",)

    def fetch(self, request: FetchRequest, nodes: tuple[NodeId, ...]) -> str:
        request.meter.enter(CONNECTING)
        if why := self._context.fetcher(request, nodes).learn_list():
            return why
        try:
            with scratch_for(self._context, request) as scratch:
                self._download(request, nodes, scratch)
                return absorb(self._context, request, scratch)
        except (ProgramFailedError, ScratchRejectedError, StoreError, OSError) as error:
            return sentence_of(error)

    def _download(self, request: FetchRequest, nodes: tuple[NodeId, ...], scratch: Scratch) -> None:
        addresses = [address for node in nodes[:SOURCES_MAX] if (address := self._context.address_of(node))]
        urls = [f"https://{address}/v1/blob/{request.record.digest.hex()}" for address in addresses]
        rpc = _Rpc(_free_port(), secrets.token_urlsafe(24))
        self._configure(request, scratch.folder, rpc, len(urls))
        with Program(["aria2c", f"--conf-path={CONFIG}"], request.job, scratch.folder) as program:
            rpc.until_up(program, request)
            number = rpc.call("addUri", urls, {"out": FILE})
            request.meter.enter(NETWORK)
            self._follow(request, rpc, number, program)

    def _configure(self, request: FetchRequest, folder: Path, rpc: _Rpc, count: int) -> None:
        """Write aria2's options to a private file, because they include the RPC secret."""
        identity = self._context.identity
        options: dict[str, object] = {
            "dir": folder,
            "enable-rpc": "true",
            "rpc-listen-port": rpc.port,
            "rpc-secret": rpc.secret,
            "stop-with-process": os.getpid(),
            "ca-certificate": identity / "ca.pem",
            "certificate": identity / "node.pem",
            "private-key": identity / "node.key",
            "check-certificate": "false",
            "header": f"{PRIORITY_HEADER}: {request.fetch.priority}",
            "split": count,
            "max-connection-per-server": 1,
            "min-split-size": "4M",
            "file-allocation": "none",
            "allow-overwrite": "true",
            "auto-file-renaming": "false",
            "connect-timeout": 5,
            "timeout": 30,
            "max-tries": 2,
            "retry-wait": 1,
            "no-netrc": "true",
            "async-dns": "false",
            "quiet": "true",
        }
        path = folder / CONFIG
        path.touch(mode=0o600)
        path.write_text("".join(f"{name}={value}\n" for name, value in options.items()))

    def _follow(self, request: FetchRequest, rpc: _Rpc, number: str, program: Program) -> None:
        """Wait until the download is complete. Raises ProgramFailedError and TransferCancelledError."""
        before, moved_at = 0, time.monotonic()
        while True:
            request.job.raise_if_cancelled()
            result = rpc.call("tellStatus", number, ["status", "completedLength", "errorMessage"])
            done = int(result["completedLength"])
            if done > before:
                request.meter.moved(done - before)
                before, moved_at = done, time.monotonic()
            if result["status"] == "complete":
                return
            if result["status"] in ("error", "removed"):
                raise ProgramFailedError(f"aria2c failed: {result.get('errorMessage') or program.output_tail()}")
            if time.monotonic() - moved_at > STALL_SECONDS:
                raise ProgramFailedError(f"aria2c made no progress for {STALL_SECONDS:.0f} s and was killed")
            time.sleep(POLL_SECONDS)


class _Rpc(NamedTuple):
    """aria2's JSON-RPC on loopback."""

    port: int
    secret: str

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method and return its result. Raises ProgramFailedError."""
        params = [f"token:{self.secret}", *arguments]
        body = json.dumps({"jsonrpc": "2.0", "id": "spore", "method": f"aria2.{method}", "params": params})
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=START_SECONDS)
        try:
            answer = json.loads(http_request(connection, "POST", "/jsonrpc", 1 << 20, _JSON, body).body)
            return answer["result"]
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise ProgramFailedError(f"aria2c does not answer: {error}") from error
        except KeyError, TypeError:
            raise ProgramFailedError(f"aria2c refused {method}: {sentence_of(answer)}") from None

    def until_up(self, program: Program, request: FetchRequest) -> None:
        until = time.monotonic() + START_SECONDS
        while True:
            request.job.raise_if_cancelled()
            try:
                self.call("getVersion")
                return
            except ProgramFailedError:
                if program.process.poll() is not None or time.monotonic() > until:
                    raise ProgramFailedError(f"aria2c did not start: {program.output_tail()}") from None
            time.sleep(POLL_SECONDS / 4)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
