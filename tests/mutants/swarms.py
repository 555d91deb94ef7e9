"""Mutants of swarm downloads that would serve or acknowledge missing chunks."""

from mutant import CORRUPTING, LOSING, Mutant

SWARM_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "serves chunks of an unfinished artifact before they arrive",
        "storage/blobstore/blobs.py",
        "        return first < end and not self._partial.lacking(chunks)",
        "        return True",
        "-x tests/node/peers/content/test_pulling.py",
    ),
    Mutant(
        LOSING,
        "ends an upload before its side connections have delivered their chunks",
        "node/peers/content/uploader.py",
        "            shared.wait()\n",
        "",
        "-x tests/node/peers/content/test_long_links.py",
    ),
)
