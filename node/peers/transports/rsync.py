"""Downloads with `rsync` over SSH, from a node whose bulk port is unreachable.

First, `spore lend DIGEST` runs on the source. Its agent exports the file, reserves egress bandwidth, and prints the
chunk list, which must hash to the digest. Then `rsync` copies the file at that rate, resuming from staging.

Tunneling the bulk protocol through SSH would need port forwarding, which reaches more than the agent. A login that runs
only these two programs can be confined.
"""

import json
import shlex
from collections.abc import Iterator
from typing import Any

from node.peers.content.breakers import CircuitBreakers
from node.peers.content.progress import CONNECTING, NETWORK
from node.peers.content.stream import sentence_of
from node.peers.transports.base import FetchRequest, Transport, TransportContext
from node.peers.transports.scratch import Scratch, ScratchRejectedError, absorb, prepare, scratch_for
from node.peers.transports.selection import RSYNC
from node.peers.transports.ssh import ALIAS, CONFIG, RSYNC_ENVIRONMENT, configure, reach, remote
from node.peers.transports.subprocesses import Program, ProgramFailedError
from protocol.chunks import CHUNK_BYTES, chunk_count, split_leaves
from protocol.errors import Code
from protocol.fleet import Ssh
from protocol.values import DIGEST_BYTES, NodeId
from storage import presence
from storage.errors import StoreError, WrongBytesError

LEND_SECONDS = 60.0  # the source may have to hash the file for its chunk list
STALL_SECONDS = 60.0  # without a byte; ssh has its own 30 s timeout for a silent host
PARTIAL = "partial"  # rsync's --partial-dir, inside the scratch directory


class Rsync(Transport):
    PROGRAMS = ("rsync", "ssh")

    def __init__(self, context: TransportContext, breakers: CircuitBreakers | None = None) -> None:
        super().__init__(context)
        self._circuit_breakers = breakers or CircuitBreakers()

    def fetch(self, request: FetchRequest, nodes: tuple[NodeId, ...]) -> str:
        (node,) = nodes  # `selection` gives each source a route of its own
        if refusal := self._circuit_breakers.admits(node, RSYNC):
            return refusal
        request.meter.enter(CONNECTING)
        try:
            with scratch_for(self._context, request) as scratch:
                target = reach(self._context.fleet().host(node), self._context.identity.parent)
                configure(target, scratch.folder)
                export = self._request_export(request, node, target.ssh, scratch)
                self._pull(request, export, scratch)
                self._circuit_breakers.succeeded(node, RSYNC)
                why = absorb(self._context, request, scratch)
                if why.code is Code.CHECKSUM_MISMATCH:
                    message = f"{node} sent wrong bytes over rsync: {why}"
                    self._context.on_wrong_bytes(node, request.record.digest, message)
                return why
        except (ProgramFailedError, ValueError) as error:
            self._circuit_breakers.failed(node, RSYNC, error if isinstance(error, ProgramFailedError) else str(error))
            return f"{node} over rsync: {error}"
        except (ScratchRejectedError, StoreError, OSError) as error:
            return sentence_of(error)
        finally:
            self._circuit_breakers.ended(node, RSYNC)

    def _request_export(self, request: FetchRequest, node: NodeId, ssh: Ssh, scratch: Scratch) -> dict[str, Any]:
        """Run `spore lend` over SSH; return the file's path, size and rate. Raises ProgramFailedError, ValueError."""
        words = [*shlex.split(ssh.command), "lend", request.record.digest.hex(), "--to", self._context.node, "--json"]
        words += ["--priority", request.fetch.priority, *(["--dir", ssh.dir] if ssh.dir else [])]
        arguments = ["ssh", "-F", CONFIG, ALIAS, "--", shlex.join(words)]  # quoted, because sshd passes it to a shell
        list_bytes = 2 * DIGEST_BYTES * chunk_count(request.record.size)  # in hexadecimal
        with Program(arguments, request.job, scratch.folder, data_bytes=list_bytes) as program:
            answer = program.wait(LEND_SECONDS)
        try:
            rows = [json.loads(line) for line in answer.splitlines() if line.startswith(b"{")]
            export: dict[str, Any] = rows[0]
            if export["size"] != request.record.size or not str(export["path"]).startswith("/"):
                raise ValueError(f"{node} exported a different file than requested")
            self._learn_list(request, rows[1:])
            return export
        except (LookupError, TypeError, json.JSONDecodeError) as error:
            raise ProgramFailedError(f"{node} sent a malformed response to `lend`: {error!r}") from error

    def _learn_list(self, request: FetchRequest, rows: list[dict[str, Any]]) -> None:
        partial = self._context.blobstore.partial(request.record)
        try:
            if not partial.leaves_known and request.record.size > CHUNK_BYTES:
                partial.set_leaves(split_leaves(b"".join(bytes.fromhex(row["leaves"]) for row in rows)))
        except WrongBytesError as error:
            raise ProgramFailedError(f"the chunk list received over SSH is wrong: {error}") from error
        finally:
            partial.close()

    def _pull(self, request: FetchRequest, export: dict[str, Any], scratch: Scratch) -> None:
        partial = scratch.folder / PARTIAL / scratch.file.name
        prepare(self._context, request, partial)
        request.meter.enter(NETWORK)
        arguments = ["rsync", *_options(export), "--", remote(str(export["path"])), scratch.file.name]
        got = _growth(request, scratch)
        with Program(arguments, request.job, scratch.folder, RSYNC_ENVIRONMENT) as program:
            try:
                program.wait(STALL_SECONDS, lambda: next(got))
            except ProgramFailedError:
                if presence.is_file(partial) and not presence.exists(scratch.file):
                    partial.rename(scratch.file)  # keep the chunks that pass verification
                    absorb(self._context, request, scratch)
                raise


def _options(export: dict[str, Any]) -> list[str]:
    rate = export.get("bytes_per_second")
    limit = [f"--bwlimit={max(1, int(rate) // 1024)}"] if rate else []  # KiB/s; 0 would mean unlimited
    return [
        "--rsh", f"ssh -F {CONFIG}",
        f"--partial-dir={PARTIAL}", "--no-whole-file", "--ignore-times",
        "--chmod=u=rw,go=", f"--timeout={int(STALL_SECONDS)}", "--quiet", *limit,
    ]  # fmt: skip


def _growth(request: FetchRequest, scratch: Scratch) -> Iterator[bool]:
    """Yield, at each poll, whether rsync has written more bytes, and add them to the transfer's progress."""
    seen = scratch.size()
    while True:
        now = scratch.size()
        has_grown = now > seen
        if has_grown:
            request.meter.moved(now - seen)
            seen = now
        yield has_grown
