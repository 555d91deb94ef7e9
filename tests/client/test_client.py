"""Tests the Python client's public API against three real agents."""

import asyncio
import os
import sqlite3
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import fsspec
import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet
from spore.connection import ask
from spore.hooks.filesystem import SporeFileSystem
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holders, holds, plain, running, stopped, written
from tests.support.disks.folders import write_folder
from tests.support.error_codes import raises_code
from tests.support.paths import ROOT
from tests.support.programs.checkpoints import COMPLETE
from tests.support.servers.buckets import s3_store

pytestmark = pytest.mark.processes
CHECKPOINT = COMPLETE["Hugging Face Trainer"][1]


@pytest.fixture(scope="module")
def agents() -> Iterator[LocalFleet]:
    with running() as fleet:
        yield fleet


@pytest.fixture
def fleet(agents: LocalFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalFleet:
    """Make the client use node `a`, from a temporary working directory."""
    monkeypatch.setenv("SPORE_DIR", str(agents.nodes["a"].folder))
    monkeypatch.chdir(tmp_path)
    return agents


def when_durable(fleet: LocalFleet, node: str, name: str) -> Path:
    """Wait until a node knows that an artifact is durable, and return its data directory."""
    durable(fleet, node, name)
    return fleet.nodes[node].folder


def unsafe(fleet: LocalFleet, name: str) -> spore.Safety:
    """Return the first verdict that names an artifact. A check that runs out of time says no without naming it."""

    def naming() -> list[spore.Safety]:
        verdict = spore.safe(deadline=1, directory=fleet.nodes["a"].folder)
        assert not verdict
        return [verdict for each in verdict.lost if each.name == name]

    return fleet.until(naming, f"{name} would be lost", GENEROUS_SECONDS)[0]


@pytest.mark.ci
def test_a_checkpoint_put_on_one_node_is_restored_on_another(fleet: LocalFleet) -> None:
    files = {"weights.bin": os.urandom(3 << 20), "state/é x.json": b"{}", "empty": b""}
    write_folder(Path("checkpoints/step-999"), {"weights.bin": b"older"})
    write_folder(Path("checkpoints/step-1000"), files)
    spore.put("checkpoints/step-999")
    reports: list[spore.Progress] = []
    saved = spore.put("checkpoints/step-1000", wait=2, progress=reports.append)
    assert (saved.name, saved.kind, saved.copies) == ("checkpoint/step-1000", "checkpoint", 3)
    read = [each.bytes_done for each in reports if each.doing == "reading"]
    assert (len(read) > 2, read, read[-1]) == (True, sorted(read), saved.size)

    there = when_durable(fleet, "b", saved.name)
    newest = spore.newest("checkpoint/step-*", directory=there)
    assert newest is not None
    assert (newest.name, newest.folder, newest.origin) == (saved.name, True, "a")
    fetched = spore.get(newest, "new/resumed", directory=there, progress=reports.append)
    assert (fetched.folder, fetched.verified, reports[-1].doing) == (True, True, "fetching")
    assert spore.compare("checkpoints/step-1000", fetched)
    assert os.listdir("new") == ["resumed"]
    assert spore.read(f"{saved.name}/state/é x.json") == b"{}"
    with pytest.raises(spore.Refused, match="already exists; name a new directory with to="):
        spore.get(saved, "new/resumed")
    where = spore.where(saved)
    assert (where.durable, {holder.node for holder in where.holders} >= {"b", "c"}) == (True, True)
    assert {target.node for target in spore.plan(saved) if target.holds} >= {"b", "c"}


def test_a_file_gets_its_kind_from_its_path_and_keeps_its_mode_and_older_versions(fleet: LocalFleet) -> None:
    path = write_folder(Path("run7/models"), {"best.pth": b"first"}) / "best.pth"
    path.chmod(0o700)
    first = spore.put(path)
    spore.put(b"second", kind="model", name="best.pth", wait=1)
    assert first.name == "model/best.pth"
    assert Path(spore.get(first)).read_bytes() == b"second"
    assert spore.get(first, version=first.digest[:12]).path.read_bytes() == b"first"
    assert Path("best.pth").stat().st_mode & 0o777 == 0o700
    assert [each.size for each in spore.ls("model/best.*")] == [6]
    assert spore.read(spore.put(b"", kind="npz", name="nothing")) == b""


def test_a_watched_path_is_ingested_in_place_under_its_watched_name(fleet: LocalFleet) -> None:
    reports: list[spore.Progress] = []
    folder = write_folder(fleet.nodes["a"].root / "checkpoints/run/checkpoint-500", CHECKPOINT)
    saved = spore.put(folder, wait=2, progress=reports.append)
    assert (saved.name, saved.copies) == ("checkpoint/checkpoints/run/checkpoint-500", 3)
    for content in (b"one", b"two"):
        model = spore.put(written(fleet, "a", "models/watched.pth", content), progress=reports.append)
        assert (model.name, spore.read(model)) == ("model/models/watched.pth", content)
    assert [each for each in reports if each.doing == "reading"] == []
    assert spore.compare(folder, spore.get(saved))


def test_take_does_not_follow_a_symlink_out_of_the_root(fleet: LocalFleet, tmp_path: Path) -> None:
    secret, link = write_folder(tmp_path / "closed", {"secret": b"1"}) / "secret", fleet.nodes["a"].root / "way-out"
    link.symlink_to(secret.parent)
    answers = [ask(None, "take", path=f"{link}/secret", inode=inode) for inode in (secret.stat().st_ino, 0)]
    link.unlink()
    assert answers[0] == answers[1]


def test_put_accepts_a_directory_in_the_root_that_matches_no_framework(fleet: LocalFleet) -> None:
    folder = write_folder(fleet.nodes["a"].root / "checkpoints/mine/step-7", {"state.txt": b"7", "more.txt": b"8"})
    saved = spore.put(folder, wait=2)
    assert saved.name == "checkpoint/checkpoints/mine/step-7"
    assert spore.compare(folder, spore.get(saved, directory=when_durable(fleet, "c", saved.name)))


@pytest.mark.parametrize("watched", [False, True], ids=["outside", "watched"])
def test_a_program_can_put_its_own_open_database(fleet: LocalFleet, watched: bool) -> None:
    path = (fleet.nodes["a"].root if watched else Path()) / "games/live.db"
    path.parent.mkdir(exist_ok=True)
    with closing(sqlite3.connect(path, isolation_level=None)) as games:
        games.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games(id); INSERT INTO games VALUES (1), (2)")
        saved = spore.put(path, wait=2)
    assert saved.name == ("game/a/games/live.db" if watched else "game/a/live.db")
    with closing(sqlite3.connect(spore.get(saved))) as copy:
        assert copy.execute("SELECT count(*) FROM games").fetchone() == (2,)


@pytest.mark.main
def test_invalid_calls_raise_specific_errors(fleet: LocalFleet) -> None:
    Path("notes.txt").write_text("x")
    os.mkfifo("pipe")
    write_folder(Path("linked"), {"a": b"a"}).joinpath("out").symlink_to("..")
    write_folder(Path("busy"), {"a.db": b"a", "a.db-wal": b"b"})
    for call, error, words in [
        (lambda: spore.put(bytes(20 << 20), kind="none", name="x"), spore.Refused, "there is no kind 'none'"),
        (lambda: spore.put("notes.txt", kind="npz", name="../x"), spore.Refused, "is not usable"),
        (lambda: spore.put("pipe", kind="npz"), spore.Refused, "not a regular file"),
        (lambda: spore.put("linked", kind="npz"), spore.Refused, "a link out of the folder"),
        (lambda: spore.put("busy", kind="npz"), spore.Refused, "a database in use"),
        (lambda: spore.put(b"x"), spore.Refused, "give name="),
        (lambda: spore.put("notes.txt", kind="npz", timeout=0), spore.Refused, "None for no limit"),
        (lambda: spore.put("nowhere.pth"), FileNotFoundError, "nowhere.pth"),
        (lambda: spore.get("model/none"), spore.NotFound, "there is no artifact model/none"),
        (lambda: spore.get(spore.newest("model/none*")), spore.NotFound, "nothing matches"),
        (lambda: spore.get(spore.put("notes.txt", kind="npz"), "busy/a.db"), spore.Refused, "log of a database"),
        (lambda: spore.sync(to="z"), spore.Refused, "no node z"),
        (lambda: spore.sync("none.pth", to="b"), spore.NotFound, "matches none.pth"),
        (lambda: spore.sync(configuration="hex99_9p"), spore.NotFound, "hex99_9p"),
    ]:
        with pytest.raises(error, match=words):
            call()
    assert spore.newest("model/none*") is None


@pytest.mark.parametrize("as_folder", [False, True], ids=["file", "folder"])
def test_a_source_that_changes_during_put_is_not_stored(fleet: LocalFleet, as_folder: bool) -> None:
    file = write_folder(Path("moving"), {"a.bin": bytes(3 << 20)}) / "a.bin"

    def write(_: spore.Progress) -> None:
        with file.open("r+b") as content:
            content.write(b"x")
        os.utime(file, ns=(0, time.time_ns() + 10**9))

    with raises_code(spore.Damaged, "file_changing"):
        spore.put(file.parent if as_folder else file, kind="npz", name="moving", progress=write)
    assert spore.ls("npz/moving") == []


def test_get_fetches_a_corrupt_local_copy_from_another_holder(fleet: LocalFleet) -> None:
    content = os.urandom(200_000)
    name = spore.put(content, kind="npz", name="rot.npz", wait=2).name
    holds(fleet, "b", "rot.npz", content)
    there, copy = when_durable(fleet, "b", name), fleet.nodes["b"].root / "rot.npz"
    before = copy.stat()
    with stopped(fleet, "b"):
        copy.write_bytes(b"x" + content[1:-1] + b"y")
        os.utime(copy, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert spore.get(name, directory=there).path.read_bytes() == content


@pytest.mark.main
def test_sync_copies_a_configuration_or_named_models_to_given_nodes() -> None:
    hosts = {name: {"provider": name} for name in "abc"}
    with running(hosts, min_copies=1, sections={"kinds": {"model": {"strategy": "hybrid"}}}) as fleet:
        at = fleet.nodes["a"].folder
        names = {"hex8_2p.npz": "npz", "x/canonical_hex8_2p.pth": "model", "x/[hexagonal_4p].pth": "model"}
        for name, kind in names.items():
            spore.put(name.encode().ljust(1000), kind=kind, name=name, wait=1, directory=at)
        reports: list[spore.Progress] = []
        done = spore.sync(
            configuration="hex8_2p", to=["b", "c"], priority="high", progress=reports.append, directory=at
        )
        assert (bool(done), done.moved + done.there, done.moved_bytes + done.there_bytes) == (True, 4, 4000)
        assert (done.moved, reports[-1].bytes_done, reports[-1].bytes_total) == (2, 4000, 4000)
        done = spore.sync(["canonical_hex8_2p.pth", "*_4p?.pth"], kind="model", to=["b", "c"], directory=at)
        assert (done.moved, done.moved_bytes, done.there) == (1, 1000, 3)
        for node in "bc":
            assert all((fleet.nodes[node].root / name).exists() for name in names)
        assert spore.sync(directory=at).there == 3

        standing = spore.configurations(directory=at)
        assert {name: (each.artifacts, each.bytes) for name, each in standing.items()} == {
            "hex8_2p": (2, 2000),
            "hexagonal_4p": (1, 1000),
        }
        assert standing["hex8_2p"].newest == "model/x/canonical_hex8_2p.pth"
        assert spore.configurations("square8_2p", directory=at)["square8_2p"].age_hours is None

        fleet.kill("c")
        spore.put(b"late", kind="npz", name="late", directory=at)
        done = spore.sync("npz/late", to="c", timeout=1, directory=at)
        assert (bool(done), [(each.name, each.to) for each in done.left]) == (False, [("npz/late", "c")])
        with stopped(fleet, "b"):  # keeps the artifact in the WAL only
            spore.put(b"tiny", kind="npz", name="tiny", directory=at)
            assert "not here" not in spore.sync("npz/tiny", to="b", timeout=1, directory=at).left[0].why


def test_a_coordinator_syncs_artifacts_that_it_does_not_hold() -> None:
    hosts = {"a": {"provider": "one"}, "b": {"provider": "two"}, "c": {"provider": "three"}, "boss": {"excluded": True}}
    with running(hosts, min_copies=1) as fleet:
        names = [f"npz/hex8_2p-[{number}].npz" for number in range(4)]
        for name in names:
            spore.put(
                name.encode().ljust(100_000), kind="npz", name=name[4:], wait=1, directory=fleet.nodes["a"].folder
            )
        for name in names:
            at = when_durable(fleet, "boss", name)
        lacking = [(name, node) for name in names for node in "bc" if node not in holders(fleet, "boss", name)]
        with stopped(fleet, "a", "b", "c"):  # so that the user's pin is still pending when the call sees it
            fleet.ask("boss", "pin", name=lacking[0][0], node=lacking[0][1])
            late = spore.sync(configuration="hex8_2p", to=["b", "c"], timeout=0.5, directory=at)
        assert sorted((each.name, each.to) for each in late.left) == lacking
        fleet.until(fleet.meshed, "the agents are connected", GENEROUS_SECONDS)

        spore.put(b"new", kind="npz", name="hex8_2p-new.npz", wait=1, directory=fleet.nodes["a"].folder)
        when_durable(fleet, "boss", "npz/hex8_2p-new.npz")
        reports: list[spore.Progress] = []
        done = spore.sync(configuration="hex8_2p", to=["b", "c"], progress=reports.append, directory=at)
        assert (done.left, done.left_count, done.moved > 0, done.moved + done.there) == ((), 0, True, 10)
        assert done.moved_bytes + done.there_bytes == reports[-1].bytes_done == reports[-1].bytes_total == 800_006
        assert all((fleet.nodes[node].root / name[4:]).exists() for name, node in lacking)
        pins = [
            (each.name, node) for each in spore.ls(directory=at) for node in ask(at, "plan", name=each.name)["pinned"]
        ]
        assert pins == lacking[:1]


@pytest.mark.soak
def test_a_coordinator_syncs_more_artifacts_than_one_result_lists() -> None:
    hosts = {"a": {"provider": "one"}, "b": {"provider": "two"}, "c": {"provider": "three"}, "boss": {"excluded": True}}
    with running(hosts, min_copies=1, auto_sync_interval_seconds=20) as fleet:  # surplus copies stay for 30 intervals
        for number in range(2_400):
            spore.put(b"%d" % number, kind="npz", name=f"{number}.npz", directory=fleet.nodes["a"].folder)
        at = fleet.nodes["boss"].folder
        fleet.until(lambda: sum(each.copies > 1 for each in spore.ls(directory=at)) == 2_400, "all is known")
        done = spore.sync(kind="npz", to="c", directory=at)
        assert (done.left, done.left_count, done.moved > 1_000, done.moved + done.there) == ((), 0, True, 2_400)
        assert len(list(fleet.nodes["c"].root.glob("*.npz"))) == 2_400


def test_a_path_object_is_a_whole_name_and_not_its_last_part(fleet: LocalFleet) -> None:
    name: Any = Path("by/path.npz")
    spore.put(b"whole", kind="npz", name=name)
    assert spore.read("npz" / name) == b"whole"


def test_the_age_of_a_configuration_is_that_of_its_newest_file(fleet: LocalFleet) -> None:
    for name, hours in (("square19_3p-old.npz", 30), ("square19_3p-new.npz", 5)):
        Path(name).write_text(name)
        os.utime(name, (0, time.time() - hours * 3600))
        spore.put(name, kind="npz")
    assert spore.configurations()["square19_3p"].age_hours == pytest.approx(5, abs=0.1)


@pytest.mark.main
def test_games_are_counted_by_configuration_and_found_by_their_id(fleet: LocalFleet) -> None:
    for node, name, ids in (("a", "hex9_2p", [1, 2]), ("b", "hex9_2p", [2, 3, 4]), ("b", "hex9_3p", [5])):
        with closing(sqlite3.connect(f"{node}-{name}.db")) as games, games:
            games.execute("CREATE TABLE played(id PRIMARY KEY)")
            games.executemany("INSERT INTO played VALUES (?)", [(each,) for each in ids])
        saved = spore.put(f"{node}-{name}.db", kind="game", wait=2, directory=fleet.nodes[node].folder)
        when_durable(fleet, "a", saved.name)
    standing = spore.configurations(["hex9_2p", "hex9_3p"], rows="played.id")
    assert [(each.games, each.games_why) for each in standing.values()] == [(5, ""), (1, "")]
    uncounted = spore.configurations("hex9_2p")["hex9_2p"]
    assert (uncounted.games, "rows" in uncounted.games_why) == (None, True)
    found = spore.find(2, glob="*hex9*", rows="played.id")
    assert [(each.name, each.rows) for each in found.databases] == [
        ("game/b/b-hex9_2p.db", 3),
        ("game/a/a-hex9_2p.db", 2),
    ]
    assert (found.complete, "a" in found.databases[0].holders) == (True, True)
    assert not spore.find(9, glob="*hex9*", rows="played.id")


@pytest.mark.main
def test_the_documented_example_runs(fleet: LocalFleet, capsys: pytest.CaptureFixture[str]) -> None:
    page = (ROOT / "docs/reference/python.md").read_text()
    example = page.partition("```python\n")[2].partition("```")[0]
    example = example.replace("step-1000", "step-2000")  # another test puts that name on the shared fleet
    write_folder(Path("checkpoints/step-2000"), {"weights": b"of the page"})
    exec(example.replace("deadline=30", "deadline=1"), {})
    assert capsys.readouterr().out.startswith("checkpoint/step-2000 [")
    assert Path("resumed/weights").read_bytes() == b"of the page"


@pytest.mark.main
def test_safe_is_true_only_if_nothing_would_be_lost() -> None:
    with running(only=("a",), sections={"kinds": {"notes": {"namespace": "node"}}}) as fleet:
        at = fleet.nodes["a"].folder
        reports: list[spore.Progress] = []
        with pytest.raises(spore.TimedOut, match=r"0 of 2 receipts.*stays accepted"):
            spore.put(b"notes", kind="notes", name="g", wait=2, timeout=2, progress=reports.append, directory=at)
        assert (reports[-1].doing, reports[-1].name, "are reachable" in reports[-1].why) == (
            "waiting",
            "notes/a/g",
            True,
        )
        assert [(each.name, each.copies, each.needed) for each in spore.risk(directory=at)] == [("notes/a/g", 0, 2)]
        assert unsafe(fleet, "notes/a/g").why.startswith("notes/a/g: ")
        status = spore.status(directory=at)
        assert (status.node, status.at_risk_bytes, status.nodes_alive, status.fits_bytes) == ("a", 5, 1, None)
        assert all(each.reason and each.action for each in spore.recommend(directory=at))

        fleet.start("b", "c")
        assert spore.wait("notes/a/g", timeout=GENEROUS_SECONDS, directory=at) == 2
        written(fleet, "a", "logs/train.txt", b"loss")
        verdict = spore.safe(directory=at)
        assert (bool(verdict), [each.example for each in verdict.unprotected]) == (False, ["logs/train.txt"])
        assert spore.safe(ignore="logs/*", directory=at)


def test_a_single_node_waits_for_its_bucket_backup() -> None:
    with s3_store() as store:
        url = store.new_bucket()
        with running({"a": {}}, env=store.env, allowed_external_storage=[{"url": url, "schedule": "live"}]) as fleet:
            at = fleet.nodes["a"].folder
            assert spore.wait(spore.put(b"one", kind="npz", name="one", directory=at), outside=True, directory=at) == 0
            assert store.contents(url)["npz/one"] == b"one"
            assert spore.safe(outside=True, directory=at)
            store.gate.down = True
            saved = spore.put(b"two", kind="npz", name="two", directory=at)
            with pytest.raises(spore.TimedOut, match="npz/two is not in s3://"):
                spore.wait(saved, outside=True, timeout=1, directory=at)
            verdict = spore.safe(deadline=1, outside=True, directory=at)
            assert (bool(verdict), "npz/two" in [each.name for each in verdict.lost]) == (False, True)


@pytest.mark.main
def test_async_calls_run_concurrently_and_report_progress_on_the_loop(fleet: LocalFleet) -> None:
    threads = set()

    async def program() -> list[bytes]:
        tell = lambda _: threads.add(threading.current_thread())  # noqa: E731
        puts = [spore.aio.put(b"%d" % n, kind="npz", name=f"aio-{n}", wait=2, progress=tell) for n in range(8)]
        with pytest.raises(spore.NotFound):
            await spore.aio.where("npz/none")
        return [await spore.aio.read(saved) for saved in await asyncio.gather(*puts)]

    assert asyncio.run(program()) == [b"%d" % n for n in range(8)]
    assert threads == {threading.current_thread()}
    assert [name for name in spore.__all__ if name.islower() and not hasattr(spore.aio, name)] == []


def test_an_async_progress_callback_is_awaited_and_can_abort_the_call(fleet: LocalFleet) -> None:
    async def tell(reports: spore.Progress) -> None:
        raise KeyError(reports.doing)

    with pytest.raises(KeyError, match="reading"):
        asyncio.run(spore.aio.put(bytes(3 << 20), kind="npz", name="ended-by-progress", progress=tell))
    assert spore.ls("npz/ended-by-progress") == []


def test_errors_name_python_arguments_instead_of_flags(fleet: LocalFleet, tmp_path: Path) -> None:
    with pytest.raises(spore.Refused, match='give rows="games\\.id"'):
        spore.find("game-123")
    with pytest.raises(spore.Refused, match=r"is not found; install .* command="):
        spore.start(token="spore1-x", command=tmp_path / "bin/spore", directory=tmp_path)


def test_a_cancelled_task_ends_its_call(fleet: LocalFleet) -> None:
    async def program() -> None:
        waiting = asyncio.Event()
        tell = lambda reports: reports.doing == "waiting" and waiting.set()  # noqa: E731
        task = asyncio.create_task(spore.aio.put(b"x", kind="npz", name="given-up", wait=2, progress=tell))
        await waiting.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    with stopped(fleet, "b"):
        asyncio.run(program())
        fleet.until(lambda: all(thread.name != "spore" for thread in threading.enumerate()), "the call ends")
    assert durable(fleet, "a", "npz/given-up")["blake3"] == plain(b"x")


@pytest.mark.main
def test_fsspec_reads_files_and_lists_directory_artifacts(fleet: LocalFleet) -> None:
    fsspec.register_implementation("spore", SporeFileSystem, clobber=True)  # replaces the entry point
    write_folder(Path("set"), {"a.csv": b"x,y\n1,2\n", "deep/b.csv": b"x,y\n"}).joinpath("void").mkdir()
    spore.put("set", kind="npz", name="fs/set")
    spore.put(b"0123456789", kind="npz", name="fs/[1].bin")
    with fsspec.open("spore://npz/fs/set/a.csv", "rt") as file:
        assert file.read() == "x,y\n1,2\n"
    system = fsspec.filesystem("spore")
    assert "npz" in system.ls("", detail=False)
    assert system.ls("spore://npz/fs/", detail=False) == ["npz/fs/[1].bin", "npz/fs/set"]
    assert system.ls("npz/fs/set/void") == []
    assert system.glob("npz/fs/**/*.csv") == ["npz/fs/set/a.csv", "npz/fs/set/deep/b.csv"]
    assert (system.size("npz/fs/set/deep/b.csv"), system.isdir("npz/fs/set/deep")) == (4, True)
    assert system.cat_file("npz/fs/[1].bin", start=2, end=-5) == b"234"
    assert not system.exists("npz/fs/set/none")
    system.get("npz/fs/set", "copied", recursive=True)
    assert spore.compare("set", "copied")
    for path, mode, error in (
        ("none", "rb", FileNotFoundError),
        ("set", "rb", IsADirectoryError),
        ("x", "wb", OSError),
    ):
        with pytest.raises(error):
            system.open(f"npz/fs/{path}", mode)
