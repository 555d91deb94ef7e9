"""A watch whose history was deleted chooses its next name with the records that its peers have."""

import asyncio
from types import SimpleNamespace

import pytest

from node.capture.watch import successors
from node.capture.watch.registry import Registration
from protocol.composites import Position, index_name
from protocol.streams.summary import Summary
from protocol.streams.trash import Deletion, line_deletion_name
from tests.support.core.cores import Bench, record


@pytest.mark.parametrize("has_next_owner", [False, True])
def test_a_deletion_that_arrives_first_does_not_displace_the_next_owner(has_next_owner):
    bench = Bench().boot().connect("beta", "gamma", "delta")
    old = Registration("notes", "/notes")
    bench.told("beta", record(line_deletion_name("watch/notes", old.id), 1, meta=Deletion("watch/notes").meta()))
    next_owner = record(index_name("watch/notes", Position("0" * 16, 1)), 2, meta=Summary(line="next").meta())
    watch = SimpleNamespace(registration=old, writer=SimpleNamespace(head=None))
    active = {"notes": watch}

    def answer(event):
        bench.done(event)
        if has_next_owner:
            bench.told("beta", next_owner)
        bench.compares("beta", "gamma", "delta")

    async def replace(_, new):
        active.clear()
        active[new.name] = new

    context = SimpleNamespace(core=bench.core, now_ms=lambda: bench.now_ms, post=answer, report=print)
    asyncio.run(successors.replace_when_deleted(context, watch, active, replace))
    (name,) = active
    assert name.startswith("notes-") == has_next_owner
