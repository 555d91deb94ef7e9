"""Mutants of byte-range reads and of the reader for torch.distributed.checkpoint."""

from mutant import CORRUPTING, Mutant

READS, READ_TESTS = "node/peers/content/holder_reads.py", "tests/node/peers/content/test_remote_ranges.py"
READER, READER_TESTS = "client/spore/hooks/dcp.py", "tests/e2e/runs/test_dcp_reader.py"

RANGE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "returns a span that the second holder contradicts",
        READS,
        "        return content if stated == chunk_digest(content) else None",
        "        return content",
        READ_TESTS,
    ),
    Mutant(
        CORRUPTING,
        "lets a holder confirm its own span",
        READS,
        "in stores.items() if store != stores[sender]]",
        "in stores.items()]",
        READ_TESTS,
    ),
    Mutant(
        CORRUPTING,
        "returns chunks of a range without verifying them",
        READS,
        "    if not (found == leaves[first : first + len(found)] or ",
        "    if not (found or ",
        READ_TESTS,
    ),
    Mutant(
        CORRUPTING,
        "loads a save without collectives that lacks its last rank",
        READER,
        "            if uncovered:",
        "            if False:",
        READER_TESTS,
    ),
    Mutant(
        CORRUPTING,
        "lets the ranks load different versions",
        READER,
        "for plan in plans}) > 1:",
        "for plan in plans}) < 1:",
        READER_TESTS,
    ),
)
