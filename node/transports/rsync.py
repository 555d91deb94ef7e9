"""Downloads with `rsync` over SSH, from a node whose bulk port is unreachable.

First, `spore lend DIGEST` runs on the source. Its agent exports the file, reserves egress bandwidth, and prints the
chunk list, which must hash to the digest. Then `rsync` copies the file at that rate, resuming from staging.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from typing import Any

from node.bulk.breakers import CircuitBreakers
from node.bulk.progress import CONNECTING, NETWORK
from node.bulk.stream import sentence_of
from node.transports.base import Order, TransportContext
from node.transports.scratch import Scratch, ScratchRejectedError, absorb, prepare, scratch_for
from node.transports.selection import RSYNC
from node.transports.ssh import ALIAS, CONFIG, RSYNC_ENVIRONMENT, configure, reach, remote
from node.transports.subprocesses import Program, ProgramFailedError, lacking
from protocol.chunks import CHUNK_BYTES, split_leaves
from protocol.errors import Code, Reason
from protocol.values import NodeId
from storage.errors import StoreError, WrongBytesError

LEND_SECONDS = 60.0  # the source may have to hash the file for its chunk list
STALL_SECONDS = 60.0  # without a byte; ssh has its own 30 s timeout for a silent host
PARTIAL = "partial"  # rsync's --partial-dir, inside the scratch directory


class Rsync:
    """Pulls over SSH, one source at a time."""

    def __init__(self, kit: TransportContext, guards: CircuitBreakers | None = None) -> None:
        self._kit = kit
        self._guards = guards or CircuitBreakers()

    def missing(self) -> str:
        return lacking("rsync", "ssh")

    def fetch(self, order: Order, nodes: tuple[NodeId, ...]) -> str:
        reasons = []
        for node in nodes:
            if not (why := self._guards.admits(node, RSYNC) or self._from(order, node)):
                return ""
            reasons.append(why)
        return sentence_of("; ".join(reasons) or "no source is reachable by SSH")

    def _from(self, order: Order, node: NodeId) -> str:
        order.meter.enter(CONNECTING)
        try:
            with scratch_for(self._kit, order) as scratch:
                configure(reach(self._kit.fleet().host(node), self._kit.identity.parent), scratch.folder)
                loan = self._borrow(order, node, scratch)
                self._pull(order, loan, scratch)
                self._guards.succeeded(node, RSYNC)
                return self._judged(order, node, absorb(self._kit, order, scratch))
        except (ProgramFailedError, ValueError) as error:
            self._guards.failed(node, RSYNC, error if isinstance(error, ProgramFailedError) else str(error))
            return f"{node} over rsync: {error}"
        except (ScratchRejectedError, StoreError, OSError) as error:
            return sentence_of(error)

    def _judged(self, order: Order, node: NodeId, why: Reason) -> str:
        """Report the source if the download failed verification."""
        if why.code is Code.CHECKSUM_MISMATCH:
            self._kit.on_wrong_bytes(node, order.record.digest, f"{node} sent wrong bytes over rsync: {why}")
        return why

    def _borrow(self, order: Order, node: NodeId, scratch: Scratch) -> dict[str, Any]:
        """Run `spore lend` on the source and return the export. Raises ProgramFailedError and ValueError."""
        ssh = reach(self._kit.fleet().host(node), self._kit.identity.parent).ssh
        words = [*shlex.split(ssh.command), "lend", order.record.digest.hex(), "--to", self._kit.node, "--json"]
        words += ["--priority", order.fetch.priority, *(["--dir", ssh.dir] if ssh.dir else [])]
        arguments = ["ssh", "-F", CONFIG, ALIAS, "--", shlex.join(words)]  # quoted, because sshd passes it to a shell
        with Program(arguments, order.job, scratch.folder) as program:
            answer = program.wait(LEND_SECONDS)
        try:
            rows = [json.loads(line) for line in answer.splitlines() if line.startswith(b"{")]
            loan = {key: value for row in rows[:1] for key, value in row.items()}
            if loan["size"] != order.record.size or not str(loan["path"]).startswith("/"):
                raise ValueError(f"{node} exported a different file than requested")
            self._learn_list(order, rows[1:])
            return loan
        except (KeyError, TypeError, json.JSONDecodeError) as error:
            raise ProgramFailedError(f"{node} sent a malformed response to `lend`: {error!r}") from error

    def _learn_list(self, order: Order, rows: list[dict[str, Any]]) -> None:
        partial = self._kit.blobstore.partial(order.record)
        try:
            if not partial.leaves_known and order.record.size > CHUNK_BYTES:
                partial.set_leaves(split_leaves(b"".join(bytes.fromhex(row["leaves"]) for row in rows)))
        except WrongBytesError as error:
            raise ProgramFailedError(f"the chunk list received over SSH is wrong: {error}") from error
        finally:
            partial.close()

    def _pull(self, order: Order, loan: dict[str, Any], scratch: Scratch) -> None:
        prepare(self._kit, order, scratch.folder / PARTIAL / scratch.file.name)
        order.meter.enter(NETWORK)
        arguments = ["rsync", *_options(loan), "--", remote(str(loan["path"])), scratch.file.name]
        got = _growth(order, scratch)
        with Program(arguments, order.job, scratch.folder, RSYNC_ENVIRONMENT) as program:
            try:
                program.wait(STALL_SECONDS, lambda: next(got))
            except ProgramFailedError:
                self._keep_partial(order, scratch)
                raise

    def _keep_partial(self, order: Order, scratch: Scratch) -> None:
        """After an interrupted download, move the chunks that pass verification to staging."""
        found = scratch.folder / PARTIAL / scratch.file.name
        if found.is_file() and not scratch.file.exists():
            found.rename(scratch.file)
            absorb(self._kit, order, scratch)


def _options(loan: dict[str, Any]) -> list[str]:
    rate = loan.get("bytes_per_second")
    limit = [f"--bwlimit={max(1, int(rate) // 1024)}"] if rate else []  # KiB/s; 0 would mean unlimited
    return [
        "--rsh", f"ssh -F {CONFIG}",
        f"--partial-dir={PARTIAL}", "--no-whole-file", "--ignore-times",
        "--chmod=u=rw,go=", f"--timeout={int(STALL_SECONDS)}", "--quiet", *limit,
    ]  # fmt: skip


def _growth(order: Order, scratch: Scratch) -> Iterator[bool]:
    """Yield, at each poll, whether more was written. Also updates the meter."""
    seen = scratch.size()
    while True:
        now = scratch.size()
        grown = max(0, now - seen)
        if grown:
            order.meter.moved(grown)
        seen = max(seen, now)
        yield bool(grown)
