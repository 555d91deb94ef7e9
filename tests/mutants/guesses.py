"""Breakages of guesses: what would trust one, let it cost real work anything, or leave it behind."""

from __future__ import annotations

from breakages import CORRUPTING, FILLING, Mutant

BLOBSTORE, ORIGIN = "storage/blobstore/speculative.py", "node/ingest/open_files.py"
TESTS = "-x tests/node/bulk/test_speculative.py"

GUESS_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "counts a guessed chunk that its writer has patched since",
        "protocol/replication/speculative.py",
        "if guessed.get(index) == leaf]",
        "if index in guessed]",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "loses the chunks that had come before a guess took the place of their file",
        "storage/blobstore/partials.py",
        "                    self._files.pwrite(fd, chunk, (index - first) * CHUNK_BYTES)\n",
        "",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "publishes the end of a guess at a file that was cut shorter",
        "storage/blobstore/staged_bytes.py",
        "        self._files.ftruncate(fd, size)\n",
        "",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "guesses at a database between two commits",
        ORIGIN,
        "self.barred |= is_database(fd)",
        "self.barred |= False",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "guesses on with whatever file has taken the name",
        ORIGIN,
        "if (status.st_dev, status.st_ino) != seen.identity:",
        "if False:",
        TESTS,
    ),
    Mutant(
        FILLING,
        "refuses real work for the room that guesses take",
        "storage/blobstore/disk_space.py",
        "spare.drop_all()",
        "pass",
        TESTS,
    ),
    Mutant(
        FILLING,
        "lets guesses grow past the cap",
        BLOBSTORE,
        "return fits and self._space.can_spare(size_bytes + CHUNK_BYTES)",
        "return fits",
        TESTS,
    ),
    Mutant(
        FILLING,
        "keeps the guesses of an origin that has died",
        BLOBSTORE,
        "                if self.clock() - guess.heard_seconds > LEASE_SECONDS:",
        "                if False:",
        TESTS,
    ),
    Mutant(
        FILLING,
        "sends guesses beside real bytes",
        "node/bulk/speculative_sender.py",
        "while wanted_bytes > FRAMING_BYTES and self._gave_way():",
        "while False:",
        TESTS,
    ),
    Mutant(
        FILLING,
        "guesses for ever at a file that is begun anew again and again",
        "node/agent/speculative_upload.py",
        " or not self._waste.allows_more(now):",
        ":",
        TESTS,
    ),
    Mutant(
        FILLING,
        "offers an artifact to others than those who got its guess",
        "protocol/transfers/outbound.py",
        "pending.record.ranked_by, candidates,",
        "pending.record.digest, candidates,",
        TESTS,
    ),
    Mutant(
        FILLING,
        "lets stores that got no guess fetch its artifact as well",
        "protocol/replication/policy.py",
        "record.ranked_by",
        "record.digest",
        TESTS,
    ),
)
