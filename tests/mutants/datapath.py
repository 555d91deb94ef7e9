"""Mutants of the data path: chunk reuse, block comparison, retries and scrubbing."""

from __future__ import annotations

from mutant import CORRUPTING, FILLING, GOSSIP, Mutant

DATAPATH_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "reads a file through the page cache during direct writes",
        "storage/blobstore/direct_writes.py",
        "            self._changed.wait_for(lambda: not self._writing)\n",
        "",
        "-x tests/storage/test_direct_writes.py",
    ),
    Mutant(
        CORRUPTING,
        "writes chunks to a file that a speculative upload has replaced",
        "storage/blobstore/staged_bytes.py",
        "        self._direct[old].end()\n",
        "",
        "-x tests/storage/test_direct_writes.py",
    ),
    Mutant(
        CORRUPTING,
        "hashes chunks in thread completion order",
        "storage/blobstore/hashing.py",
        "            self._changed.wait_for(lambda: self._next == index or self.ended)\n",
        "",
        "-x tests/storage/test_hashing.py",
    ),
    Mutant(
        CORRUPTING,
        "writes a chunk that does not match its digest",
        "storage/blobstore/partials.py",
        "        if chunk_digest(chunk) != self._leaves[index]:",
        "        if False:",
        "-x tests/storage/test_staging.py",
    ),
    Mutant(
        CORRUPTING,
        "blames a peer for a bad chunk that came from a corrupt local delta base",
        "node/bulk/range_reader.py",
        "            if not blocks:\n                raise",
        "            raise",
        "-x tests/node/bulk/test_block_delta.py",
    ),
    Mutant(
        CORRUPTING,
        "compares blocks with a delta base that has been modified",
        "node/bulk/store.py",
        "    blob.check()\n    if at < len(view):",
        "    if at < len(view):",
        "-x tests/node/bulk/test_block_delta.py tests/node/bulk/test_bulk.py",
    ),
    Mutant(
        FILLING,
        "sends whole chunks although an older version has nearly all of their blocks",
        "node/bulk/range_reader.py",
        "        return worth_comparing(self._speeds.of(peer))",
        "        return False",
        "-x tests/node/bulk/test_block_delta.py",
    ),
    Mutant(
        FILLING,
        "downloads chunks that are stored locally under another name",
        "storage/blobstore/reuse.py",
        "            if not wanted.keys().isdisjoint(leaves):",
        "            if False:",
        "-x tests/node/bulk/test_block_delta.py",
    ),
    Mutant(
        GOSSIP,
        "never retries a transport whose probe transfer was lost",
        "protocol/links/breakers.py",
        "until_ms=now_ms + TRY_MS_MAX, trying=True",
        "until_ms=1 << 62, trying=True",
        "-x tests/node/bulk/test_breakers.py",
    ),
    Mutant(
        GOSSIP,
        "keeps dialling a peer after three consecutive failures",
        "protocol/links/breakers.py",
        "        if now_ms < breaker.until_ms:\n            return False",
        "        if False:\n            return False",
        "-x tests/node/bulk/test_breakers.py",
    ),
    Mutant(
        CORRUPTING,
        "restarts the scrub round at every start and never completes it",
        "protocol/maintenance/scrub_round.py",
        '    return Round(int(parts[0]), int(parts[1]), parts[3], parts[2] == "1")',
        "    return Round(int(parts[0]), 0)",
        "-x tests/e2e/test_scrubbing.py -k survives",
    ),
)
