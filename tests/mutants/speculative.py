"""Mutants of speculative upload that would trust unverified chunks, delay real transfers or leak disk space."""

from __future__ import annotations

from mutant import CORRUPTING, FILLING, Mutant

BLOBSTORE, ORIGIN = "storage/blobstore/speculative.py", "node/ingest/open_files.py"
TESTS = "-x tests/node/bulk/test_speculative.py"

SPECULATIVE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "counts a speculative chunk that the writer has since modified",
        "protocol/replication/speculative.py",
        "if sent.get(index) == leaf]",
        "if index in sent]",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "loses the chunks received before a speculative upload replaced their file",
        "storage/blobstore/partials.py",
        "                    self._files.pwrite(fd, chunk, (index - first) * CHUNK_BYTES)\n",
        "",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "publishes the speculative tail of a file that was truncated",
        "storage/blobstore/staged_bytes.py",
        "        self._files.ftruncate(fd, size)\n",
        "",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "uploads a database speculatively between two commits",
        ORIGIN,
        "self.barred |= is_database(fd)",
        "self.barred |= False",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "continues a speculative upload after another file replaced the original",
        ORIGIN,
        "if (status.st_dev, status.st_ino) != seen.identity:",
        "if False:",
        TESTS,
    ),
    Mutant(
        FILLING,
        "refuses real transfers because speculative uploads use the space",
        "storage/blobstore/disk_space.py",
        "spare.drop_all()",
        "pass",
        TESTS,
    ),
    Mutant(
        FILLING,
        "lets speculative uploads exceed the disk limit",
        BLOBSTORE,
        "return fits and self._space.can_spare(size_bytes + CHUNK_BYTES)",
        "return fits",
        TESTS,
    ),
    Mutant(
        FILLING,
        "sends a speculative upload to every receiver although they forward it",
        "node/bulk/speculative_sender.py",
        "(sent.direct and sent.next_index < sent.file.settled)",
        "sent.next_index < sent.file.settled",
        f"{TESTS} -k sends_once",
    ),
    Mutant(
        FILLING,
        "lets a forwarding node start and end the origin's uploads",
        "node/bulk/speculative_receiver.py",
        "        if origin == stream.peer:\n            staging.keep(origin, keep)\n",
        "        if True:\n            staging.keep(origin, keep)\n",
        f"{TESTS} -k neither_start",
    ),
    Mutant(
        FILLING,
        "relies on a receiver that has failed to forward",
        "protocol/links/chain.py",
        " and (node, following[0]) not in self._broken",
        "",
        f"{TESTS} -k closes_its_gaps",
    ),
    Mutant(
        FILLING,
        "keeps the speculative uploads of a dead origin",
        BLOBSTORE,
        "                if self.clock() - upload.heard_seconds > LEASE_SECONDS:",
        "                if False:",
        TESTS,
    ),
    Mutant(
        FILLING,
        "sends speculative chunks while real transfers are running",
        "node/bulk/speculative_sender.py",
        "while wanted_bytes > FRAMING_BYTES and self._yielded():",
        "while False:",
        TESTS,
    ),
    Mutant(
        FILLING,
        "never stops uploading speculatively a file that is rewritten repeatedly",
        "node/agent/speculative_upload.py",
        " or not self._waste.allows_more(now):",
        ":",
        TESTS,
    ),
    Mutant(
        FILLING,
        "offers an artifact to nodes other than those that have its speculative upload",
        "protocol/transfers/outbound.py",
        "pending.record.ranked_by, candidates,",
        "pending.record.digest, candidates,",
        TESTS,
    ),
    Mutant(
        FILLING,
        "lets stores without the speculative upload fetch the artifact as well",
        "protocol/replication/policy.py",
        "record.ranked_by",
        "record.digest",
        TESTS,
    ),
)
