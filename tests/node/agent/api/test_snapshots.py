"""A stream appears once, under its own name and with the copies of the whole, in listings and reports."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from node.agent.api import snapshots
from node.agent.api.handlers.listing import ListingHandler
from node.agent.api.handlers.removal import RemovalHandler
from node.agent.api.handlers.risk import RiskHandler
from node.agent.api.lookup import newest_version
from node.agent.dashboard.watches import without_runs
from node.base.ipc.errors import ApiError
from node.base.ipc.folder_names import shown
from protocol.composites import Position, index_name, part_name
from protocol.errors import Code, Reason
from protocol.values import Batch
from protocol.verdict import CopyReport, Evidence, Shortfall, decide
from storage.manifest.manifest import Manifest
from tests.support.core.cores import NOW, Bench, digest, holding, record, rows_of
from tests.support.error_codes import raises_code

EPOCH = "00000000000000be"
RUN = "watch/my run"


def part(number, content, stream=RUN, origin="beta"):
    return record(part_name(stream, Position(EPOCH, number)), content, origin=origin)


def index(number, content, needs, stream=RUN):
    meta = (("needs", needs), ("size", 777))
    return record(index_name(stream, Position(EPOCH, number)), content, at_ms=NOW + number, meta=meta)


@asynccontextmanager
async def knowing(folder, *rows):
    """Yield the listing handler of a node whose core and manifest have these rows."""
    alpha = Bench().boot().connect("beta", "gamma").has(*rows)
    manifest = await Manifest.open(folder / "manifest.db", cluster="test", node="alpha")
    try:
        await manifest.apply([Batch(rows_of(*rows))])
        agent = SimpleNamespace(node="alpha", fleet=alpha.fleet, core=alpha.core, manifest=manifest, pending={})
        agent.now_ms, agent.streams = lambda: alpha.now_ms, SimpleNamespace(writers={})
        yield ListingHandler(agent, SimpleNamespace(choices=lambda _: []))
    finally:
        await manifest.close()


def test_a_stream_has_the_copies_of_its_rarest_part_and_an_incomplete_snapshot_is_skipped(tmp_path):
    records = [part(0, 1), part(1, 2), index(2, 101, "0-1"), index(4, 102, "0 3"), record("npz/plain", 5)]
    held = [*(holding("beta", n) for n in (1, 2, 101, 102)), *(holding("gamma", n) for n in (1, 101, 102))]

    async def check():
        async with knowing(tmp_path, *records, *held) as listing:
            plain, stream = [row async for row in listing.ls(None)]
            assert (plain["name"], stream["name"], stream["size"], stream["copies"]) == ("npz/plain", RUN, 777, 1)
            assert stream["digest"] == digest(101).hex()
            assert [row async for row in listing.ls("*/0000*")] == []
            where = await listing.where(RUN)
            assert ([h["node"] for h in where["holders"]], where["partial"]) == (["beta"], ["gamma"])
            assert (where["copies"], where["durable"]) == (1, False)
            assert [row["copies"] for row in await listing.versions(RUN)] == [0, 1]
            totals = await listing.agent.manifest.queries.totals()
            assert [(kind.kind, kind.artifacts) for kind in totals.kinds] == [("npz", 1), ("watch", 1)]
            assert totals.size_bytes == sum(each.size for each in records)
            with pytest.raises(ApiError, match="spore restore 'my run'"):
                newest_version(listing.agent, RUN)
            for hidden in records[:3]:
                with raises_code(ApiError, "not_found"):
                    newest_version(listing.agent, hidden.name)

    asyncio.run(check())


def test_pages_list_each_stream_once_although_its_records_sort_differently(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshots, "PAGE", 2)
    streams = ["watch/run", *(f"watch/run-{number}" for number in range(6)), "watch/z"]
    records = [index(0, 100 + number, "", stream) for number, stream in enumerate(streams)]

    async def check():
        async with knowing(tmp_path, *records, record("npz/plain", 5)) as listing:
            names = [""]
            while page := await listing.browse(None, names[-1], 2):
                names += [row["name"] for row in page]
            assert names == ["", "npz/plain", *streams]

    asyncio.run(check())


def test_risk_merges_the_parts_of_a_stream_and_lists_those_whose_writer_died(tmp_path):
    records = [part(0, 1), part(1, 2), index(2, 101, "0-1"), part(0, 3, "watch/dead", "delta")]
    held = [holding("beta", 1), holding("delta", 2), holding("beta", 101), holding("beta", 3), holding("gamma", 3)]

    async def check():
        async with knowing(tmp_path, *records, *held) as listing:
            listing.agent.pending = SimpleNamespace(protects=lambda _: False)
            listing.agent.external = SimpleNamespace(buckets=SimpleNamespace(each={}))
            listing.agent.run_monitor = SimpleNamespace(recent_in_turns=lambda: asyncio.sleep(0, []))
            return await RiskHandler(listing.agent).risk(cluster=True)

    rows = [(row["name"], row["copies"], row.get("orphaned")) for row in asyncio.run(check())]
    assert rows == [(RUN, 0, None), ("watch/dead", 0, True)]


@pytest.mark.parametrize(
    ("origin", "ephemeral", "refusal"), [("beta", False, "still watched"), ("delta", True, "only a persistent host")]
)
def test_rm_spares_a_directory_that_is_watched_and_what_an_ephemeral_node_did_not_write(
    tmp_path, origin, ephemeral, refusal
):
    async def check():
        async with knowing(tmp_path, replace(index(0, 101, ""), origin=origin)) as listing:
            members = listing.agent.core.members
            members.live.own = replace(members.own, ephemeral=ephemeral)
            with pytest.raises(ApiError, match=refusal):
                await RemovalHandler(listing.agent).rm(RUN, "")

    asyncio.run(check())


def test_the_verdict_and_messages_name_the_stream():
    parts = [part(0, 1), part(1, 2)]
    shortfalls = tuple(Shortfall(each, Reason(Code.UNDER_REPLICATED, "is not durable")) for each in parts)
    (obstacle,) = decide(Evidence(CopyReport(True, shortfalls=shortfalls), store_trouble="")).obstacles
    assert (obstacle.name, obstacle.size) == (RUN, sum(each.size for each in parts))
    assert shown({"why": [f"{parts[0].name}: and {parts[1].name} too"]}) == {"why": [f"{RUN}: and {RUN} too"]}
    assert shown(f"npz/{parts[0].name}") == f"npz/{parts[0].name}"


def test_the_dashboard_does_not_list_the_directory_of_a_run_as_a_watch():
    facts = {"watched": False, "node": "a", "step": None, "time": 1.0, "bytes": 5, "copies": 2, "durable": True}
    watches = [{"name": name, "why": "", **facts} for name in ("old", "run7", "run7/logs")]
    assert without_runs(watches, [{"name": "run7", "state": "running"}]) == {"rows": watches[:1], "count": 1}
