"""Tests a restore whose bucket is unavailable. The tests play the agent's socket and the clock."""

import threading
from contextlib import nullcontext
from random import Random
from types import SimpleNamespace

import pytest

from node.base.ipc.errors import AgentResponseError, CommandError
from node.commands.restore import logs
from node.commands.restore import progress as progress_module
from node.commands.restore import source as source_module
from node.commands.restore.progress import RestoreProgress
from node.commands.restore.shares import listing_of_shares
from node.commands.restore.source import Source
from node.commands.restore.threads import in_threads
from node.run.hosts import resume_point
from node.run.restoring import resume
from protocol.errors import Code
from storage.snapshots.entries import Entry
from storage.snapshots.index import Part
from storage.snapshots.listing import Listing
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import write

CONTENT = Random(0).randbytes(1000)
PART = Part(bytes(32), len(CONTENT))
OUTAGE = "s3://bucket is not available: 503"


class Agent:
    """Sends 100 bytes in 50 s. Each of `outages` begins at an offset, and lasts for some seconds."""

    def __init__(self, monkeypatch):
        self.now = self.down_until = 0.0
        self.outages, self.hashes, self.said = {}, ["", ""], []
        self.sent_bytes = 0
        for module in (progress_module, source_module, resume, resume_point):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep))
        monkeypatch.setattr(source_module, "connected", lambda directory: nullcontext(self))
        self.source = Source(None, "run", "1", progress=RestoreProgress(120, self.said.append))

    def sleep(self, seconds):
        self.now += seconds

    def require_bucket(self):
        if self.now < self.down_until:
            raise AgentResponseError(OUTAGE, code=Code.BUCKET_UNAVAILABLE)

    def ask(self, request, start=0, end=0, **arguments):
        self.require_bucket()
        self.offsets = range(start, end or len(CONTENT), 100)
        return {"blake3": self.hashes[self.sent_bytes > 0] if end else "verified"}

    def blocks(self):
        for offset in self.offsets:
            self.down_until = self.now + self.outages.pop(offset, 0)
            self.require_bucket()
            self.sleep(50)
            self.sent_bytes += 100
            yield CONTENT[offset : offset + 100]


@pytest.fixture
def agent(monkeypatch):
    return Agent(monkeypatch)


def test_a_range_outlasts_each_outage_and_gets_no_byte_twice(agent):
    agent.outages = {200: 100, 700: 100}
    assert b"".join(agent.source.blocks(PART, 100, 900)) == CONTENT[100:900]
    assert agent.sent_bytes == 800
    assert agent.said == [f"waiting up to 120 s: {OUTAGE}"] * 2


@pytest.mark.parametrize(("hashes", "sent_bytes"), [(["", "verified"], 800), (["verified", ""], 1400)])
def test_a_continued_part_counts_as_verified_only_if_all_its_bytes_are(agent, hashes, sent_bytes):
    agent.outages, agent.hashes = {500: 10}, hashes
    assert b"".join(agent.source.blocks(PART, 100, 900)) == CONTENT[100:900]
    assert (agent.source.hashes[PART], agent.sent_bytes) == (hashes[0], sent_bytes)


def test_a_slow_range_does_not_use_up_the_wait(agent, monkeypatch):
    def blocks():
        monkeypatch.setattr(agent, "blocks", lambda: [CONTENT])
        agent.sleep(125)  # the agent has received most of a range, and has passed on nothing yet
        agent.down_until = agent.now + 12
        agent.require_bucket()

    monkeypatch.setattr(agent, "blocks", blocks)
    assert b"".join(agent.source.blocks(PART, 0, 1000)) == CONTENT


def test_an_index_and_the_remains_of_a_part_outlast_an_outage(agent):
    agent.outages = {500: 100}
    assert b"".join(agent.source.blocks(None)) == CONTENT
    agent.outages = {500: 100}
    assert b"".join(agent.source.remains(PART)) == CONTENT


def test_the_wait_ends_with_the_name_of_the_bucket(agent):
    agent.outages = {500: 130}
    with pytest.raises(AgentResponseError, match=r"s3://bucket .* 120 s without progress") as raised:
        list(agent.source.remains(PART))
    assert (raised.value.code, agent.now) == (Code.BUCKET_UNAVAILABLE, 5 * 50 + 120)


def test_the_wait_ends_when_another_thread_fails(agent, monkeypatch):
    agent.down_until = 1000
    failed, waiting = threading.Event(), threading.Event()

    def sleep(seconds):
        waiting.set()
        failed.wait()
        agent.now += seconds

    def work(fails):
        if fails:
            waiting.wait()
            raise KeyboardInterrupt
        agent.source.listing()

    monkeypatch.setattr(progress_module.time, "sleep", sleep)
    with pytest.raises(KeyboardInterrupt):
        in_threads(work, [True, False], failed)
    assert agent.now == 1


@pytest.mark.parametrize("salvage", [False, True])
def test_no_older_snapshot_is_restored_instead(tmp_path, salvage):
    class Parts(dict):
        def __missing__(self, digest):
            raise AgentResponseError(OUTAGE, code=Code.BUCKET_UNAVAILABLE)

    watched = Watched(tmp_path)
    write(watched.top / "old.bin", CONTENT * 1000)
    watched.snapshot()
    old_parts = Parts(watched.parts)
    write(watched.top / "new.bin", CONTENT * 2000)
    watched.snapshot()
    watched.parts = old_parts
    with pytest.raises(CommandError, match=OUTAGE) as raised:
        watched.restore(tmp_path / "back", salvage=salvage)
    assert raised.value.code is Code.BUCKET_UNAVAILABLE
    assert not (tmp_path / "back/old.bin").exists()


def test_several_hosts_choose_no_save_without_the_listing(agent, tmp_path):
    agent.down_until = 1000
    resumption = resume.Resumption(tmp_path, "run", tmp_path, 120, False, print, progress=agent.source.progress)
    with pytest.raises(CommandError, match=OUTAGE):
        resume_point.Chooser(resumption, None).listing_of({"snapshot": "1", "checkpoint": "step-5.pt"})


def test_several_hosts_try_again_while_one_of_them_gains(agent, tmp_path):
    chooser = resume_point.Chooser(resume.Resumption(tmp_path, "run", tmp_path, 120, False, print), None)
    for _ in range(3):
        agent.sleep(200)
        chooser.note_failure(["save"], "its holder has gone", has_gained=True)
    agent.sleep(200)
    with pytest.raises(CommandError, match="its holder has gone"):
        chooser.note_failure(["save"], "its holder has gone")


def test_a_run_tries_again_until_it_has_gained_nothing_for_its_timeout(agent, tmp_path, monkeypatch):
    progress = agent.source.progress
    received = [100, 200, 300, 300, 300, 300]  # by each try, which begins again at the first byte

    def restore(*arguments, **options):
        progress.expect("run", 1000)
        agent.sleep(100)
        progress.advance(received.pop(0))
        raise CommandError("its holder has gone", code=Code.UNAVAILABLE)

    row = {"snapshot": "1", "command": "", "checkpoint": "", "available": True, "partial": False, "node": "a"}
    monkeypatch.setattr(resume, "kept_snapshots", lambda *_: [row])
    monkeypatch.setattr(resume, "restore", restore)
    monkeypatch.setattr(resume.Resumption, "_has_saves_of", lambda *_: False)
    with pytest.raises(CommandError, match="do not deliver"):
        resume.Resumption(tmp_path, "run", tmp_path, 120, False, print, progress=progress).restore([], False)
    assert received == [300]


def test_a_grown_log_does_not_hide_an_outage(monkeypatch):
    """Otherwise each further log would wait as long again."""

    def append(*_):
        raise AgentResponseError(OUTAGE, code=Code.BUCKET_UNAVAILABLE)

    monkeypatch.setattr(logs, "_append", append)
    plan = SimpleNamespace(aside=["train.log"], staged=[Entry("train.log", 0, "f", 0o644, 0)], moves=[])
    with pytest.raises(AgentResponseError, match=OUTAGE):
        logs.update_logs("", None, None, plan)


def test_a_multi_host_save_is_read_as_its_shares_allow(monkeypatch):
    facts = {"ranges": True, "unordered": True, "private": True}
    connection = SimpleNamespace(ask=lambda *_, **__: facts, blocks=list)
    monkeypatch.setattr(source_module, "connected", lambda directory: nullcontext(connection))
    monkeypatch.setattr(source_module, "parse_index", lambda content: Listing().index)
    source = Source(None, "run", "1")
    listing_of_shares(source, ["1", "2"], "step-5")
    assert (source.has_unordered, source.parts_at_once) == (True, source_module.BUCKET_PARTS_AT_ONCE)
