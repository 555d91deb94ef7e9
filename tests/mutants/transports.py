"""Mutants of transports that would trust corrupt bytes."""

from mutant import CORRUPTING, LOSING, Mutant

TRANSPORT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "does not verify the bytes that an external program wrote",
        "node/peers/transports/scratch.py",
        "            if chunk_digest(chunk) == leaves[index]:\n",
        "            if True:\n",
        "tests/node/peers/transports/test_transports_rsync.py -k chunks_over_ssh",
    ),
    Mutant(
        LOSING,
        "keeps sending a corrupt file",
        "protocol/transfers/outbound.py",
        "            self.ctx.emit(ReadAgain(digest))\n",
        "            pass\n",
        "tests/protocol/transfers/test_push_failures.py -k limited_rehash",
    ),
)
