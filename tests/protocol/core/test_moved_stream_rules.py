"""The retention rules in `protocol/streams` keep the same snapshots as the agent's code that they replace."""

import subprocess
import sys
from random import Random
from types import ModuleType, SimpleNamespace

from protocol.composites import Position, index_name, part_name
from protocol.fleet import Kind
from protocol.streams import live_retention
from tests.support.cores import NOW, Bench, fleet, record
from tests.support.paths import ROOT

NAME, EPOCH, HOUR_MS = "data/x", "0" * 16, 3_600_000


def former(path):
    source = subprocess.run(["git", "show", f"679cbc42:{path}"], cwd=ROOT, capture_output=True, check=True).stdout
    module = sys.modules[f"former:{path}"] = ModuleType(f"former:{path}")
    exec(source, module.__dict__)
    return module


def context_of(bench):
    return SimpleNamespace(core=bench.core, fleet=bench.fleet, node="alpha", now_ms=lambda: bench.core.ctx.now_ms)


def times(random):
    spans = (60_000, HOUR_MS, 30 * HOUR_MS, 60 * HOUR_MS)[random.randrange(4) :]
    return sorted({NOW - random.randrange(random.choice(spans)) for _ in range(random.randint(1, 60))})


def test_live_files_keep_the_same_snapshots():
    history, replicas = former("node/live/history.py"), former("node/live/replicas.py")
    for seed in range(200):
        random = Random(seed)
        bench = Bench(of=fleet(kinds=(Kind("data", expire_after_seconds=random.choice((None, 60, 3600))),))).boot()
        for at, at_ms in enumerate(times(random)):
            part = record(part_name(NAME, Position(EPOCH, 2 * at)), random.choice((at, 20_000_000 + at)))
            meta = (("needs", f"{2 * random.randint(0, at):x}-{2 * at:x}"), ("size", random.randrange(1 << 26)))
            meta += (("rows", "/"),) * (random.random() < 0.1)
            bench.has(part, record(index_name(NAME, Position(EPOCH, 2 * at + 1)), 500 + at, at_ms=at_ms, meta=meta))
        view = bench.core.streams
        snapshots, epochs = view.snapshots(NAME), view.epochs(NAME)
        assert live_retention.LivePolicy().kept(snapshots, epochs, NOW) == history.kept(snapshots, epochs, NOW)
        old = replicas.Replicas._has_expired(SimpleNamespace(_context=context_of(bench)), snapshots[0])
        assert live_retention.has_expired(view, snapshots[0]) == old
