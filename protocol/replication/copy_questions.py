"""Ensures that a holder has committed the records for which it confirms a copy.

A `Confirm` names content, but a holder keeps content only for the records that it knows. If it knew only an earlier
name of that content, or the part that a later epoch has inherited, it would delete its confirmed copy with that record.

The asking node therefore sends its records ahead of the question. An audit has too many for that. It states a
checksum of each digest's records, as `wait` does, and sends them only if the holder's differ. The holder answers after
its commit.
"""

from collections.abc import Callable, Collection, Sequence
from itertools import zip_longest

from protocol.context import Context
from protocol.gossip.rumors import Rumors, pages
from protocol.messages import Confirm, Confirmed, RowsMessage
from protocol.values import Batch, Digest, NodeId, Rows

UNCHECKED = 0  # in place of a checksum: the holder compares no records
LOST_MS = 120_000  # after a failed commit, the holder checks for lost records this long


def ask_with_records(ctx: Context, node: NodeId, digests: tuple[Digest, ...]) -> None:
    """Ask a holder to confirm its copies and to keep them for a while."""
    _send_records(ctx, node, digests)
    ctx.send(node, Confirm(digests))


def prepare_question(ctx: Context, node: NodeId, digests: Sequence[Digest], differing: Collection[Digest]) -> list[int]:
    """Return the checksums for a question. For the digests in `differing`, send the records instead."""
    _send_records(ctx, node, [digest for digest in digests if digest in differing])
    checksums = ctx.catalog.checksums_of(digests)
    return [UNCHECKED if digest in differing else checksums[digest] for digest in digests]


def _send_records(ctx: Context, node: NodeId, digests: Sequence[Digest]) -> None:
    ctx.catalog.expect(shared=digests)
    records = [record for digest in digests for record in ctx.catalog.sharers(digest)]
    if records:
        for page in pages(Rows(tuple(records))):
            ctx.send(node, RowsMessage(page))


def answer_after_commit(
    rumors: Rumors, peer: NodeId, question: Confirm, answer: Callable[[NodeId, Confirm], None]
) -> None:
    """Call `answer` once every received record of the question's digests is on disk.

    The holder confirms nothing if it has failed to commit one of them.
    """
    ctx = rumors.ctx
    if rumors.batches.has_record_among(question.digests):
        rumors.commit_deferred()

    def ended(_error: str = "") -> None:
        if _has_lost_record(rumors, question):
            ctx.send(peer, Confirmed(question.digests, (), audit=question.audit))
        else:
            answer(peer, question)

    if any(map(ctx.coming, question.digests)):
        ctx.commit(Batch(), ended, ended)
    else:
        ended()


def _has_lost_record(rumors: Rumors, question: Confirm) -> bool:
    """Whether a failed commit has lost a needed record of a digest without a checksum. A checksum reveals a loss."""
    ctx = rumors.ctx
    if ctx.now_ms - ctx.records_lost_ms > LOST_MS:
        return False
    stated = zip_longest(question.digests, question.checksums, fillvalue=UNCHECKED)
    unchecked = {digest for digest, checksum in stated if checksum == UNCHECKED}
    return any(rumors.is_new_record(each, is_checked=True) for each in ctx.lost_records if each.digest in unchecked)


def differing_among(ctx: Context, held: Collection[Digest], question: Confirm) -> tuple[Digest, ...]:
    """Return the `held` digests whose committed records differ between this node and the asking one."""
    ours = ctx.catalog.checksums_of(held)
    stated = zip(question.digests, question.checksums, strict=False)  # a question need not have checksums
    return tuple([digest for digest, theirs in stated if digest in ours and theirs not in (UNCHECKED, ours[digest])])
