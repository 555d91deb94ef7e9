"""Waiting, listing and pruning share one answer to whether a snapshot is durable."""

import asyncio
from types import SimpleNamespace

import pytest

from node.capture.streams.writer import StreamError, wait_for_copies
from protocol import effects as f
from protocol.errors import Code
from protocol.streams import pruning
from protocol.streams.durability import Demand, is_durable
from tests.support.core.streams import STREAM, Writing, newest, unsent_snapshots


def test_a_stated_number_of_copies_applies_to_every_part():
    alpha = Writing()
    part, index = alpha.add(1), alpha.commit(101, 1)
    alpha.replicate(index)
    assert not is_durable(alpha.view, index, Demand(copies=1))
    alpha.bench.receipt("gamma", part)
    assert is_durable(alpha.view, index, Demand(copies=1))
    assert not is_durable(alpha.view, index)


def test_a_bucket_counts_only_with_every_part_and_pruning_then_keeps_the_snapshot():
    alpha, indexes = unsent_snapshots(3)
    keys = {each.key for each in alpha.view.whole(indexes[1])}
    assert not is_durable(alpha.view, indexes[1], Demand(backed_up={indexes[1].key}))
    assert not is_durable(alpha.view, indexes[1], Demand(copies=1, backed_up=keys))
    assert is_durable(alpha.view, indexes[1], Demand(backed_up=keys))
    alpha.apply(alpha.writer.prune(newest(1)))
    assert indexes[1] in alpha.view.snapshots(STREAM)


def test_a_wait_fails_for_a_snapshot_that_is_retired_while_its_last_part_gets_its_copies():
    alpha = Writing()
    part, index = alpha.add(1), alpha.commit(101, 1)
    alpha.replicate(index)

    async def ask(_event):
        alpha.replicate(part)
        alpha.apply(pruning.delete_stream(alpha.view, STREAM))
        return f.Answer(0)

    with pytest.raises(StreamError) as failure:
        asyncio.run(wait_for_copies(SimpleNamespace(core=alpha.bench.core, ask=ask), index))
    assert failure.value.code is Code.SUPERSEDED
