"""Breakages that would fill disks and exhaust machines."""

from __future__ import annotations

from breakages import FILLING, Mutant

FILLING_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        FILLING,
        "takes bytes for others although the disk is at its cap",
        "protocol/transfers/inbound.py",
        '        if not self.members.own.accepting:\n            return f"the disk of {self.ctx.node} is at its cap"\n',
        "",
        "seeds disk-full",
    ),
    Mutant(
        FILLING,
        "reserves room without looking at the cap",
        "storage/blobstore/disk_space.py",
        "        if not self._accepting or used_bytes > cap_bytes:",
        "        if not self._accepting:",
        "-x tests/storage/test_disk_space.py",
    ),
    Mutant(
        FILLING,
        "never gives back what a transfer reserved",
        "protocol/transfers/inbound.py",
        "        self.ctx.emit(Unreserve(incoming.peer, incoming.transfer))\n\n    # --- upkeep ---",
        "        pass\n\n    # --- upkeep ---",
        "tests/protocol/core/test_receiving.py",
    ),
    Mutant(
        FILLING,
        "keeps receiving for a sender that is gone",
        "protocol/transfers/inbound.py",
        "x.peer == peer and not self.publications.is_under_way(x)]:\n            self._close(incoming)\n",
        "x.peer == peer and not self.publications.is_under_way(x)]:\n            pass\n",
        "tests/protocol/core/test_receiving.py",
    ),
    Mutant(
        FILLING,
        "takes a disk of unknown size for one with room",
        "storage/blobstore/disk_space.py",
        "        if usage is None:\n            self._accepting = self._local = False\n            return",
        "        if usage is None:\n            return",
        "-x tests/storage/test_disk_space.py",
    ),
    Mutant(
        FILLING,
        "takes any number of transfers at once",
        "protocol/transfers/inbound.py",
        "        full = len(self.incoming) >= INCOMING_MAX or",
        "        full = ",
        "tests/protocol/core/test_receiving.py",
    ),
    Mutant(
        FILLING,
        "commits every put for itself",
        "node/runtime/group_commit.py",
        "        group, self._queue = self._queue[:GROUP_MAX], self._queue[GROUP_MAX:]",
        "        group, self._queue = self._queue[:2], self._queue[2:]",
        "-x tests/node/agent/test_commits.py",
    ),
    Mutant(
        FILLING,
        "asks for the same bytes twice in one offer",
        "protocol/transfers/inbound.py",
        "            verdict = m.BUSY if record.digest in coming else self._verdict(record)",
        "            verdict = self._verdict(record)",
        "tests/protocol/core/test_receiving.py",
    ),
    Mutant(
        FILLING,
        "begins every interrupted transfer anew",
        "storage/blobstore/partials.py",
        "        marks = decode_map(content, self.record.digest, self.record.size) if content else None",
        "        marks = None",
        "-x tests/storage/test_staging.py",
    ),
)
