"""The history of a run in one core."""

from dataclasses import replace
from random import Random

from protocol.retention import upkeep
from protocol.retention.reasons import reasons_for
from protocol.retention.watch_retention import WatchPolicy
from protocol.streams import lease_record as leases
from protocol.streams import order, pruning
from protocol.streams.lease_record import Lease
from protocol.streams.summary import Summary
from protocol.streams.writer import EpochWriter
from tests.support.core.cores import digest
from tests.support.core.streams import STREAM, Writing


class Run(Writing):
    """A writer that describes and prunes its snapshots as a watch does. Each checkpoint is one part."""

    def __init__(self, keep_last=0, bench=None):
        super().__init__(bench)
        self.summary = Summary("w", "w", 1, "hash train", keep_last=keep_last)
        self.number, self.part = 0, None

    def snapshot(self, durable=True, **changes):
        self.summary = replace(self.summary, **changes)
        self.number += 2
        if "save" in changes:
            self.part = self.number
            part = self.add(self.part)
            if durable:
                self.replicate(part)
        needs = [digest(self.part)] if self.part else []
        for event in self.writer.prepare(needs):
            self.replicate(self.post(event))
        index = self.post(self.writer.index(*self.content(self.number + 1), needs, self.summary.meta()))
        self.writer.committed(index)
        if durable:
            self.replicate(index)
        self.prune()
        return index

    def train(self, *steps, every_ms=0, durable=True):
        for step in steps:
            self.bench.now_ms += every_ms
            count = self.summary.save + 1
            index = self.snapshot(durable, save=count, change=count, step=step, checkpoint=f"step-{step}.pt")
        return index

    def policy(self, suspects=()):
        history = order.history_of(self.view, self.writer.head)
        return WatchPolicy(self.view, STREAM, history, self.summary.keep_last, suspects), history

    def prune(self):
        branches = upkeep.abandoned(self.view, STREAM, self.policy()[1])
        self.apply(self.policy(upkeep.suspects_among(self.view, branches))[0].decisions())
        policy, history = self.policy()
        self.apply(self.writer.prune(policy))
        surplus = upkeep.surplus_among(self.view, history[0], branches, policy(history))
        self.apply(pruning.retire_snapshots(self.view, STREAM, surplus, history[0]))

    def move_to(self, index):
        """End the attempt, and begin one that continues a snapshot."""
        self.apply(self.writer.prune(self.policy()[0], ended=True))
        self.writer = EpochWriter(self.view, STREAM, Random(self.number), index)
        generation = order.next_generation(self.view, STREAM)
        self.summary = replace(Summary.of(index), generation=generation, save=self.summary.save)

    def end_with(self, index):
        result = order.result_for(self.view, STREAM, index)
        lease = Lease("finished", "t", 0, result=result, announced=leases.next_term(self.view.ctx, "run7"))
        self.post(leases.started("run7", lease))

    def summaries(self):
        return [Summary.of(index) for index in order.snapshots_of(self.view, STREAM)]

    def steps(self):
        return sorted({summary.step for summary in self.summaries()})

    def reason(self, index):
        return reasons_for(self.view, STREAM, order.snapshots_of(self.view, STREAM))[index.key][0]
