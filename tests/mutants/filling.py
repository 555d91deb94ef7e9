"""Breakages that would fill disks and exhaust machines."""

from __future__ import annotations

from breakages import FILLING, Breakage

FILLING_BREAKAGES: tuple[Breakage, ...] = (
    Breakage(
        FILLING,
        "takes bytes for others although the disk is at its cap",
        "protocol/transfers/inbound.py",
        '        if not self.members.own.accepting:\n            return f"the disk of {self.ctx.node} is at its cap"\n',
        "",
        "seeds disk-full",
    ),
    Breakage(
        FILLING,
        "reserves room without looking at the cap",
        "storage/blobstore/disk_space.py",
        "        if not self._accepting or used_bytes > cap_bytes:",
        "        if not self._accepting:",
        "-x tests/storage/test_disk_space.py",
    ),
    Breakage(
        FILLING,
        "never gives back what a transfer reserved",
        "protocol/transfers/inbound.py",
        "        self.ctx.emit(Unreserve(incoming.peer, incoming.transfer))\n\n    # --- upkeep ---",
        "        pass\n\n    # --- upkeep ---",
        "tests/protocol/core/test_receiving.py",
    ),
    Breakage(
        FILLING,
        "keeps receiving for a sender that is gone",
        "protocol/transfers/inbound.py",
        "x.peer == peer and not self.publications.is_under_way(x)]:\n            self._close(incoming)\n",
        "x.peer == peer and not self.publications.is_under_way(x)]:\n            pass\n",
        "tests/protocol/core/test_receiving.py",
    ),
    Breakage(
        FILLING,
        "takes a disk of unknown size for one with room",
        "storage/blobstore/disk_space.py",
        "        if usage is None:\n            self._accepting = self._local = False\n            return",
        "        if usage is None:\n            return",
        "-x tests/storage/test_disk_space.py",
    ),
    Breakage(
        FILLING,
        "takes any number of transfers at once",
        "protocol/transfers/inbound.py",
        "        full = len(self.incoming) >= INCOMING_MAX or",
        "        full = ",
        "tests/protocol/core/test_receiving.py",
    ),
    Breakage(
        FILLING,
        "commits every put for itself",
        "node/runtime/group_commit.py",
        "        group, self._queue = self._queue[:GROUP_MAX], self._queue[GROUP_MAX:]",
        "        group, self._queue = self._queue[:2], self._queue[2:]",
        "-x tests/node/agent/test_commits.py",
    ),
    Breakage(
        FILLING,
        "asks for the same bytes twice in one offer",
        "protocol/transfers/inbound.py",
        "            verdict = m.BUSY if record.digest in coming else self._verdict(record)",
        "            verdict = self._verdict(record)",
        "tests/protocol/core/test_receiving.py",
    ),
    Breakage(
        FILLING,
        "begins every interrupted transfer anew",
        "storage/blobstore/partials.py",
        "        marks = decode_map(content, self.record.digest, self.record.size) if content else None",
        "        marks = None",
        "-x tests/storage/test_staging.py",
    ),
)
