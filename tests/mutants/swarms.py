"""Breakages of one to many: what would waste uplinks, trust what was not verified, or leave somebody waiting."""

from __future__ import annotations

from breakages import CORRUPTING, FILLING, LOSING, Mutant

SWARM_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        FILLING,
        "lets every receiver take all from the source: its uplink is halved",
        "protocol/transfers/swarm.py",
        "        if near and not new:\n            return (lacking,)",
        "        if near:\n            return (lacking,)",
        "-x tests/protocol/test_swarm.py",
    ),
    Mutant(
        FILLING,
        "crosses into a domain for what a node there has already",
        "protocol/transfers/swarm.py",
        "        new_here = lacking & ~(spread.near | spread.near_asked)",
        "        new_here = lacking",
        "-x tests/protocol/test_swarm.py",
    ),
    Mutant(
        LOSING,
        "gives a node with a small uplink as much as any: it holds the others up",
        "protocol/transfers/swarm.py",
        "        return (self._brought & ~beside_us).bit_count() + coming >= self._alone_max()",
        "        return False",
        "-x tests/protocol/test_swarm.py",
    ),
    Mutant(
        LOSING,
        "waits for receivers that nobody can dial to pass on what they have",
        "protocol/transfers/swarm.py",
        "            if near and not source.seed:\n",
        "            if not source.serves:\n                continue\n            if near and not source.seed:\n",
        "-x tests/protocol/test_swarm.py",
    ),
    Mutant(
        CORRUPTING,
        "asks a source that sent wrong bytes again",
        "protocol/transfers/swarms.py",
        "swarm.on_failure(event.number, event.error, self.ctx.now_ms, event.lied, event.unreached)",
        "swarm.on_failure(event.number, event.error, self.ctx.now_ms, False, event.unreached)",
        "-x tests/protocol/core/test_swarm.py",
    ),
    Mutant(
        CORRUPTING,
        "serves chunks of an unfinished artifact before they came",
        "storage/blobstore/blobs.py",
        "        return first < end and not self._partial.lacking(chunks)",
        "        return True",
        "-x tests/node/bulk/test_pulling.py",
    ),
    Mutant(
        LOSING,
        "waits for ever for the receipt of a receiver that fetches no more",
        "protocol/transfers/outbound.py",
        "            offer.fetching, offer.deadline_ms = True, self.ctx.now_ms + PULL_MS_MAX",
        "            offer.fetching, offer.deadline_ms = True, self.ctx.now_ms + (1 << 40)",
        "-x tests/protocol/core/test_swarm.py",
    ),
    Mutant(
        LOSING,
        "never tells those who fetch the same bytes of each other",
        "protocol/transfers/swarms.py",
        "            if introduce:\n                self._introduce(peer, message.digest)",
        "            pass",
        "-x tests/protocol/core/test_swarm.py tests/simulations/test_simulator_broadcast.py",
    ),
    Mutant(
        LOSING,
        "ends a fetch that nobody serves without trying other ways",
        "protocol/transfers/inbound.py",
        "            self.ctx.emit(Fetch(transfer, record, tuple(sources), direct=incoming.direct))\n        else:",
        "            pass\n        else:",
        "-x tests/protocol/core/test_swarm.py",
    ),
)
