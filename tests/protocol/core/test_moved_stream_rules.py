"""The retention rules in `protocol/streams` keep the same snapshots as the agent's code that they replace."""

import asyncio
import subprocess
import sys
from random import Random
from types import ModuleType, SimpleNamespace

from protocol.composites import Position, index_name, part_name, position_of
from protocol.fleet import Kind
from protocol.names import folder_name
from protocol.replication.lineage import lineage_of
from protocol.streams import live_retention
from protocol.streams.directory_retention import DirectoryPolicy, superseded_copies
from tests.support.cores import NOW, Bench, fleet, holding, member, record, store_of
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


def test_directories_keep_the_same_snapshots():
    service, conflicts = former("node/directories/service.py"), former("node/directories/conflicts.py")
    outcomes = set()
    for seed in range(300):
        random = Random(seed)
        bench = Bench(of=fleet(kinds=(Kind("data", versions=random.choice((1, 1, 3))),))).boot().connect("gamma", "delta")
        origins = random.choice((["alpha"], ["alpha", "beta", "gamma"]))
        bench.has(*(member(node) for node in ("gamma", "delta")))
        archives = []
        for at, at_ms in enumerate(times(random)[: random.choice((2, 3, 60))]):
            origin = random.choice(origins)
            meta = (("lineage", lineage_of(store_of(origin))), ("source", random.choice("aab")))
            if random.random() < 0.7:
                name = random.choice((NAME, NAME, f"{NAME}~beta"))
                meta += (("directory", 1), ("needs", ""))
                if name != NAME:
                    meta += (("copy_of", NAME), ("copied_from", f"beta {lineage_of(store_of('beta'))}"))
                    meta += (("copied_at", random.choice((0, NOW << 16))),)
                bench.has(record(index_name(name, Position(EPOCH, at)), at, origin, at_ms, meta=meta))
            else:
                meta += (("converted", 1),) * random.randint(0, 1)
                archives.append(record(folder_name(NAME), at, origin, at_ms, meta=meta))
            bench.has(*(holding(node, at) for node in ("gamma", "delta") if random.random() < 0.9))
        old = object.__new__(service.Directories)
        old._context, old._conflicts = context_of(bench), conflicts.ConflictCopies(context_of(bench))
        view = bench.core.streams
        snapshots, copies = view.snapshots(NAME), view.snapshots(f"{NAME}~beta")
        assert DirectoryPolicy().kept(view, snapshots) == old._policy(NAME)(snapshots)
        outdated = DirectoryPolicy().are_outdated(view, snapshots, archives)
        assert outdated == old._are_outdated(NAME, snapshots, archives)
        retired = []
        conflicts.delete_snapshot = lambda name, epoch, number, retired=retired: retired.append(number) or []
        asyncio.run(old._conflicts.prune(copies))
        assert [position_of(copy.name).number for copy in superseded_copies(view, copies)] == retired
        outcomes.add((outdated, bool(retired)))
    assert len(outcomes) >= 3
