"""Tests which member of an NFS group copies a database, and how the others check it. One member runs at a time."""

import asyncio
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from node.ingest.root import group, inotify
from node.ingest.root.barrier import ingest_barrier
from node.ingest.root.databases import scheduler, shared_root, turns
from node.ingest.root.ingestor import Ingestor
from node.ingest.root.inotify import Change, FileEvent
from node.sqlite import offline_copy
from protocol.effects import Inline
from protocol.errors import Reason
from protocol.fleet import Fleet, Host
from protocol.shared_roots import group as rules
from storage.portable.sqlite_files import remove_database
from tests.support.components.ingestors import FLEET, Node
from tests.support.components.net import until
from tests.support.programs.databases import games_in, writing

STUDY, NAME = "runs/study", "run/runs/study"
GROUP = replace(FLEET, hosts={name: Host(name, nfs_group="b") for name in ("b", "c")})


@pytest.fixture(autouse=True)
def _hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "FIRST_CONTACT_SECONDS", 0.0)
    monkeypatch.setattr(offline_copy, "REVALIDATED_QUIET_SECONDS", 0.05)
    for name in ("POLL", "READER", "MEMBER", "FLUSH"):
        monkeypatch.setattr(turns, f"{name}_SECONDS", 0.05)
    monkeypatch.setattr(rules, "TAKEOVER_SECONDS", 0.05)
    monkeypatch.setattr(turns, "LATE_SECONDS", 0.5)


def members(folder: Path, fleet: Fleet = GROUP) -> tuple[Node, Node]:
    first, second = (Node(folder, name, fleet, shared=True) for name in ("b", "c"))
    second.memory.records = first.memory.records
    (first.root / "runs").mkdir()
    return first, second


def play_elsewhere(node: Node) -> None:
    """Commit a game while no agent runs, so that none sees the write. It stays in the WAL."""
    with writing(node.root / STUDY, "wal") as writer:
        writer.tell("play")
        writer.end("die")


def games_put(node: Node, folder: Path) -> int:
    source = node.puts[NAME].source
    assert isinstance(source, Inline)
    (folder / "put").write_bytes(source.content)
    return games_in(folder / "put")


def has_settled(node: Node) -> Callable[[], bool]:
    def condition() -> bool:
        assert node.ingestor is not None
        seen = [database.sharing.last for database in node.ingestor.databases.select(STUDY)]
        return any(each and each.turn and each.turn.is_settled and each.turn.stamp_ns == each.stamp_ns for each in seen)

    return condition


def has_answered(node: Node) -> Callable[[], bool]:
    """Ask as a safety check does, once the database is known."""
    asked_at: list[float] = []

    def condition() -> bool:
        assert node.ingestor is not None
        databases = node.ingestor.databases
        if not asked_at and STUDY in databases:
            asked_at.append(databases.ask())
        return bool(asked_at) and not databases.unanswered(asked_at[0])

    return condition


@pytest.mark.costly
def test_the_first_member_copies_an_idle_database_without_opening_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(scheduler, "copy_in_use")
    first, second = members(tmp_path)
    play_elsewhere(first)
    first.live(NAME, until_then=has_settled(first))
    assert games_put(first, tmp_path) == 1
    second.live(until_then=has_answered(second))
    assert (second.puts, second.troubles) == ({}, {})


@pytest.mark.costly
def test_a_safety_check_copies_the_commits_that_the_reader_has_not_noticed(tmp_path: Path) -> None:
    first, second = members(tmp_path)
    play_elsewhere(first)
    first.live(NAME, until_then=has_settled(first))
    play_elsewhere(first)
    second.live(until_then=has_answered(second))
    assert games_put(second, tmp_path) == 2


@pytest.mark.costly
def test_a_database_that_another_host_has_deleted_needs_no_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inotify, "_open_inotify", lambda: None)
    _, second = members(tmp_path)
    play_elsewhere(second)

    def is_forgotten() -> bool:
        assert second.ingestor is not None
        if second.ingestor.databases.troubles():
            remove_database(second.root / STUDY)
        return STUDY not in second.ingestor.databases

    second.live(trouble=NAME, until_then=is_forgotten)
    assert not second.troubles


def test_the_turn_of_a_node_that_has_left_the_group_is_taken(tmp_path: Path) -> None:
    first, second = members(tmp_path)
    play_elsewhere(first)
    first.live(NAME, until_then=has_settled(first))
    second.fleet = replace(FLEET, hosts={name: Host(name, nfs_group="c") for name in ("c", "d")})
    second.live(NAME)
    assert games_put(second, tmp_path) == 1


@pytest.mark.costly
def test_commits_that_a_live_reader_does_not_copy_are_reported(tmp_path: Path) -> None:
    _, second = members(tmp_path)
    play_elsewhere(second)
    second.live(trouble=NAME)
    assert "has not copied" in second.troubles[NAME]
    assert not second.puts


def with_late_reader(folder: Path) -> tuple[Node, Callable[[], None]]:
    """Return a member whose live reader has copied a game, and a function that delivers the record of that copy."""
    first, second = members(folder)
    play_elsewhere(first)
    first.live(NAME, until_then=has_settled(first))
    records = second.memory.records.pop(NAME)
    return second, lambda: second.memory.records.update({NAME: records})


async def begin_barrier(ingestor: Ingestor, seconds: float, **options: bool) -> asyncio.Task[dict[str, Reason]]:
    await until(lambda: STUDY in ingestor.databases, "the database to be found")
    return asyncio.create_task(ingest_barrier(ingestor, asyncio.get_running_loop().time() + seconds, **options))


async def outlast_lateness(ingestor: Ingestor) -> None:
    """Wait until a comparison has found the reader late, measured from now."""
    (database,) = ingestor.databases.select(STUDY)
    for pause_seconds in (turns.FLUSH_SECONDS, turns.LATE_SECONDS):
        due_at = asyncio.get_running_loop().time() + pause_seconds + 0.1
        await until(lambda: database.sharing.last and database.sharing.last.began > due_at, "a check")  # noqa: B023


@pytest.mark.costly
def test_a_caller_with_a_deadline_waits_for_a_late_reader(tmp_path: Path) -> None:
    member, deliver_record = with_late_reader(tmp_path)

    async def story(ingestor: Ingestor) -> None:
        barrier = await begin_barrier(ingestor, 600)
        await outlast_lateness(ingestor)
        assert "has not copied" in ingestor.databases.troubles()[NAME]
        assert not barrier.done()
        deliver_record()
        assert await barrier == {}

    member.play(story)
    assert not member.puts


@pytest.mark.costly
def test_commits_after_a_request_do_not_fail_a_caller_that_waits_for_other_files(tmp_path: Path) -> None:
    member, deliver_record = with_late_reader(tmp_path)
    deliver_record()

    async def story(ingestor: Ingestor) -> None:
        ingestor.running.add("runs/slow")
        barrier = await begin_barrier(ingestor, 600)
        (database,) = ingestor.databases.select(STUDY)
        await until(lambda: 0 < database.schedule.requested_at <= database.schedule.attempted_at, "the answer")
        later_ns = database.sharing.last.stamp_ns + 10**9
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(turns, "last_commit_ns", lambda _path: later_ns)  # another host's commit causes no event
            database.sharing.due_at = 0.0
            await outlast_lateness(ingestor)
            ingestor.running.remove("runs/slow")
            assert await barrier == {}
            await until(ingestor.databases.troubles, "the later commit to be reported")

    member.play(story)


@pytest.mark.costly
@pytest.mark.parametrize("limit", ["deadline", "no deadline", "final flush"])
def test_the_wait_for_a_reader_that_never_copies_ends_with_one_reason(tmp_path: Path, limit: str) -> None:
    member, _ = with_late_reader(tmp_path)

    async def story(ingestor: Ingestor) -> None:
        await until(ingestor.databases.troubles, "the reader to be late")
        if limit == "final flush":
            ingestor.databases.until_seconds = asyncio.get_running_loop().time() + 600
        barrier = await begin_barrier(ingestor, 1 if limit == "deadline" else 600, has_deadline=limit != "no deadline")
        late = await barrier
        assert list(late) == [NAME]
        assert "has not copied" in late[NAME]

    member.play(story)


@pytest.mark.costly
def test_a_member_copies_the_last_commits_of_a_dead_reader(tmp_path: Path) -> None:
    first, second = members(tmp_path)
    play_elsewhere(first)
    first.live(NAME, until_then=has_settled(first))
    play_elsewhere(first)

    def has_taken_over() -> bool:
        assert second.ingestor is not None
        second.ingestor.group.is_alive = lambda node: node == "c"
        return NAME in second.puts

    second.live(until_then=has_taken_over)
    assert games_put(second, tmp_path) == 2


@pytest.mark.costly
@pytest.mark.parametrize("configured", [None, "b"])
def test_the_host_that_writes_a_database_takes_the_turn(tmp_path: Path, configured: str | None) -> None:
    first, second = members(tmp_path, replace(GROUP, routing=replace(GROUP.routing, snapshot_host=configured)))
    play_elsewhere(first)
    first.live(NAME, until_then=has_settled(first))
    play_elsewhere(first)

    def has_copied() -> bool:
        assert second.ingestor is not None
        second.ingestor.databases.writers.on_event(FileEvent(Change.MODIFIED, f"{STUDY}-wal"))
        return NAME in second.puts

    second.live(until_then=has_copied)
    assert games_put(second, tmp_path) == 2


@pytest.mark.costly
def test_a_program_that_only_has_a_database_open_does_not_make_its_host_the_writer(tmp_path: Path) -> None:
    _, second = members(tmp_path)
    with writing(second.root / STUDY, "wal") as writer:
        writer.tell("play")
        second.live(trouble=NAME)
    assert not second.puts


@pytest.mark.costly
@pytest.mark.parametrize(("configured", "copying"), [("c", "c"), ("a", "b")])
def test_the_snapshot_host_copies_unless_it_has_another_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, configured: str, copying: str
) -> None:
    monkeypatch.setattr(shared_root, "opened_here", lambda _path: False)
    routing = replace(GROUP.routing, snapshot_host=configured)
    nodes = members(tmp_path, replace(GROUP, hosts={**GROUP.hosts, "a": Host("a")}, routing=routing))
    (node,) = (each for each in nodes if each.name == copying)
    play_elsewhere(node)
    node.live(NAME)
    assert games_put(node, tmp_path) == 1


def test_a_member_sees_the_files_that_a_live_member_has_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "LIST_SECONDS", 0.05)
    first, second = members(tmp_path)
    monkeypatch.setattr(group, "paths_open_for_writing", lambda: {os.path.realpath(first.root / "runs/half")})
    first.live(until_then=(first.root / ".spore/claims/open-b").exists)

    def is_listed() -> bool:
        assert second.ingestor is not None
        return second.ingestor.group.is_open_elsewhere("runs/half")

    def ends_with_its_member() -> bool:
        assert second.ingestor is not None
        if is_listed():
            second.ingestor.group.is_alive = lambda node: node == "c"
        return not (second.ingestor.group.is_alive("b") or is_listed())

    second.live(until_then=ends_with_its_member)
    assert not second.puts
