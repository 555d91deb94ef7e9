"""Ensures that a holder has committed the records for which it confirms a copy.

A `Confirm` names content, but a holder keeps content only for the records that it knows. If it knew only an earlier
name of that content, or the part that a later epoch has inherited, it would delete its confirmed copy with that record.

The asking node therefore sends its records ahead of the question. An audit has too many for that, so it states a
checksum of each record, and sends only those that the holder lacks. The holder answers after its commit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from zlib import crc32

from protocol.context import Context
from protocol.gossip.rumors import Rumors, pages
from protocol.messages import Confirm, Confirmed, RowsMessage
from protocol.values import Batch, Digest, NodeId, Rows

RECORDS_SENT = 0  # in place of a checksum


def ask_with_records(ctx: Context, node: NodeId, digests: tuple[Digest, ...]) -> None:
    """Ask a holder to confirm its copies and to keep them for a while."""
    _send_records(ctx, node, digests)
    ctx.send(node, Confirm(digests))


def state_records(ctx: Context, node: NodeId, digests: Sequence[Digest], lacking: Collection[Digest]) -> list[int]:
    """Return the checksums for an audit's question, and send the records for which there is none.

    A digest has none if it has several records, or if the holder has said that it is `lacking` the record.
    """
    checksums: dict[Digest, int] = {}
    for digest, checksum in _checksums(ctx, digests):
        checksums[digest] = RECORDS_SENT if digest in checksums or digest in lacking else checksum
    _send_records(ctx, node, [digest for digest in digests if not checksums.get(digest)])
    return [checksums.get(digest, RECORDS_SENT) for digest in digests]


def _checksums(ctx: Context, digests: Collection[Digest]) -> list[tuple[Digest, int]]:
    """Return the digest and a nonzero checksum of each record, or nothing if there are too many for one lookup."""
    rows = ctx.catalog.keys_among(digests) or ()
    return [(digest, crc32(f"{name}\0{hlc}\0{origin}".encode()) | 1) for digest, name, hlc, origin in rows]


def _send_records(ctx: Context, node: NodeId, digests: Sequence[Digest]) -> None:
    ctx.catalog.expect(shared=digests)
    records = [record for digest in digests for record in ctx.catalog.sharers(digest)]
    if records:
        for page in pages(Rows(tuple(records))):
            ctx.send(node, RowsMessage(page))


def answer_after_commit(
    rumors: Rumors, peer: NodeId, question: Confirm, answer: Callable[[NodeId, Confirm], None]
) -> None:
    """Call `answer` once every received record of the question's digests is on disk. If one fails, confirm nothing."""
    ctx = rumors.ctx
    if rumors.batches.has_record_among(question.digests):
        rumors.commit_deferred()
    if not any(map(ctx.coming, question.digests)):
        answer(peer, question)
        return
    resets = ctx.catalog.resets  # every failed commit and every rejected row raises it

    def ended(_error: str = "") -> None:
        if ctx.catalog.resets == resets:
            answer(peer, question)
        else:
            ctx.send(peer, Confirmed(question.digests, (), audit=question.audit))

    ctx.commit(Batch(), ended, ended)


def unrecorded_among(ctx: Context, held: Sequence[Digest], question: Confirm) -> tuple[Digest, ...]:
    """Return the `held` digests for which a question states a record that this node has not committed."""
    stated = dict(zip(question.digests, question.checksums, strict=False))  # a question need not have checksums
    checked = [digest for digest in held if stated.get(digest)]
    known = {*_checksums(ctx, checked)}
    return tuple([digest for digest in checked if (digest, stated[digest]) not in known])
