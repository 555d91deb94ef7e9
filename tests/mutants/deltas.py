"""Mutants of XOR deltas between versions of weights, and of the delta base cache."""

from __future__ import annotations

from mutant import CORRUPTING, FILLING, Mutant

_WIRE, _SAVES = "-x tests/node/bulk/test_xor_delta.py", "-x tests/storage/test_delta_base.py"

DELTA_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "blames a peer for a bad delta result that came from a corrupt local base",
        "node/bulk/range_reader.py",
        "        self._writer.write(index, buffer, len(view), made)",
        "        self._writer.write(index, buffer, len(view), blocks)",
        f"{_WIRE} -k 'a_corrupt_base or length_or_ends'",
    ),
    Mutant(
        CORRUPTING,
        "computes deltas for chunks that have not arrived yet",
        "node/bulk/server.py",
        '            return self._refuse(404, f"{node} does not have these bytes yet", keep=keep)',
        "            pass",
        f"{_WIRE} -k serves_deltas",
    ),
    Mutant(
        CORRUPTING,
        "stops serving weights because their delta base was modified",
        "node/bulk/xor_delta.py",
        "            with suppress(StoreError):\n                packed =",
        "            with suppress():\n                packed =",
        f"{_WIRE} -k base_truncated",
    ),
    Mutant(
        FILLING,
        "decompresses with any window size that a peer's frame requests",
        "node/bulk/xor_delta.py",
        "ZstdDecompressor(max_window_size=CHUNK_BYTES)",
        "ZstdDecompressor()",
        f"{_WIRE} -k chunk_whatever",
    ),
    Mutant(
        FILLING,
        "sends a delta for weights that have nothing in common with their base",
        "node/bulk/xor_delta.py",
        "        return 100 * len(self._pack(self._spare[:filled])) <= percent * filled",
        "        return True",
        f"{_WIRE} -k are_sent_whole",
    ),
    Mutant(
        FILLING,
        "keeps replaced weights open on a disk that is at its limit",
        "storage/blobstore/disk_space.py",
        "kept = any(self._caches)",
        "kept = self._speculative_bytes()",
        f"{_SAVES} -k dropped_before",
    ),
    Mutant(
        FILLING,
        "keeps a delta base for a kind that keeps only one version",
        "storage/blobstore/delta_base_cache.py",
        " and (save.instead_of is None or self._is_recorded(save.instead_of))",
        "",
        f"{_SAVES} -k that_retention",
    ),
)
