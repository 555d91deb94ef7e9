"""Players load the right model, whatever set-up scripts, cut-off copies and symlinks do to its path."""

import hashlib
import io
import os
import re
import sqlite3
import zipfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import durable, holds, logged, plain, running, started, written

pytestmark = pytest.mark.processes

HOSTS = {"a": {"role": "training"}, "b": {"role": "training"}, "c": {"role": "selfplay"}}
EVERYWHERE = {"strategy": "broadcast"}
KINDS = {
    "model": {**EVERYWHERE, "paths": ["models/**"], "publishers": ["training"], "handover": True},
    "strict": {**EVERYWHERE, "paths": ["strict/**"], "publishers": ["training"], "delete": "propagate"},
    "open": {**EVERYWHERE, "paths": ["open/**"], "versions": 1},
}
NO_RESCAN_SECONDS = 600  # everything must follow from events


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running(HOSTS, {"kinds": KINDS}, auto_sync_interval_seconds=NO_RESCAN_SECONDS) as cluster:
        yield cluster


def model() -> bytes:
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr("archive/data.pkl", os.urandom(200_000))
    return content.getvalue()


def promoted(fleet: LocalFleet, node: str, path: str, content: bytes = b"") -> bytes:
    content = content or model()
    written(fleet, node, path, content)
    for each in HOSTS:
        holds(fleet, each, path, content)
    fleet.spore(node, "flush")
    return content


def linked(fleet: LocalFleet, node: str, path: str, target: str) -> Path:
    link = fleet.nodes[node].root / path
    link.unlink(missing_ok=True)
    fleet.spore(node, "flush")
    link.symlink_to(target)
    fleet.spore(node, "flush")
    return link


def newest(fleet: LocalFleet, node: str, name: str) -> str:
    """Return the plain hash of a name's newest version, or ""."""
    found = fleet.where(node, name)
    return found["blake3"] if found else ""


@pytest.mark.parametrize("how", ["in-place", "rename", "delete-first"])
def test_a_player_gets_the_model_back_and_its_own_file_is_kept(fleet: LocalFleet, how: str) -> None:
    path = f"strict/{how}.pth"
    name, file = f"strict/{path}", fleet.nodes["c"].root / path
    older = promoted(fleet, "a", path)
    best = promoted(fleet, "a", path)
    for content, label in ((model(), "~c"), (best[:100_000], "~c~incomplete"), (older, ""), (best, "")):
        if how == "delete-first":
            file.unlink()
            fleet.spore("c", "flush")
        if how == "rename":
            written(fleet, "c", path, content)
        else:
            file.write_bytes(content)
        holds(fleet, "c", path, best)
        if label:
            durable(fleet, "b", name + label, plain(content))
        assert newest(fleet, "c", name) == plain(best)
    logged(fleet, "c", f"{name}~c", "publishers")
    promoted(fleet, "a", path)


def test_a_copy_from_before_the_first_start_gives_way() -> None:
    with running(HOSTS, {"kinds": KINDS}, only=("a", "b")) as fleet:
        best, own = model(), model()
        written(fleet, "a", "strict/best.pth", best)
        written(fleet, "c", "strict/best.pth", own)
        started(fleet, "c")
        holds(fleet, "c", "strict/best.pth", best)
        durable(fleet, "a", "strict/strict/best.pth~c", plain(own))
        promoted(fleet, "a", "strict/best.pth")


def test_a_players_puts_and_databases_are_kept_and_not_published(fleet: LocalFleet, tmp_path: Path) -> None:
    (tmp_path / "tree").mkdir()
    (tmp_path / "tree/put.pth").write_bytes(model())
    for source in (tmp_path / "tree/put.pth", tmp_path / "tree"):
        answer = fleet.spore("c", "put", str(source), "--kind", "model", "--name", source.name, "--wait", "2")
        assert f"model/{source.name}~c" in answer.stdout
        assert not newest(fleet, "c", f"model/{source.name}")
    (fleet.nodes["c"].root / "models").mkdir(exist_ok=True)
    with closing(sqlite3.connect(fleet.nodes["c"].root / "models/elo.db", isolation_level=None)) as database:
        database.executescript("pragma journal_mode=wal; create table elo (rating); insert into elo values (1500)")
        fleet.spore("c", "wait", "model/models/elo.db", "--copies", "2")
        durable(fleet, "a", "model/models/elo.db~c")
        assert fleet.where("c", "model/models/elo.db") is None


def test_trainers_promote_in_turn_and_roll_back(fleet: LocalFleet) -> None:
    first, second = model(), model()
    for node, content in (("a", first), ("b", second), ("a", first), ("b", model())):
        promoted(fleet, node, "models/best.pth", content)
        promoted(fleet, node, "models/best.pth.sha256", hashlib.sha256(content).hexdigest().encode())


@pytest.mark.main
def test_a_cut_off_file_replaces_no_whole_one_in_any_kind(fleet: LocalFleet, tmp_path: Path) -> None:
    path, name = "open/cut.pth", "open/open/cut.pth"
    best, following = promoted(fleet, "a", path), model()
    for size in (0, 1_000, 100_000):
        file = written(fleet, "a", path, following[:size])
        durable(fleet, "b", f"{name}~a~incomplete", plain(following[:size]))
        assert file.stat().st_size == size
    (tmp_path / "cut.pth").write_bytes(following[:90_000])
    fleet.spore("b", "put", str(tmp_path / "cut.pth"), "--kind", "open", "--name", path, "--wait", "2")
    assert newest(fleet, "c", name) == plain(best)
    holds(fleet, "c", path, best)
    promoted(fleet, "a", path, following)


def test_a_rollback_reaches_the_symlinks_and_names_the_other_files(fleet: LocalFleet) -> None:
    real, best, root = "models/back/real.pth", "models/back/best.pth", fleet.nodes["b"].root
    oldest, good, bad = (promoted(fleet, node, real) for node in "aab")
    promoted(fleet, "b", "models/back/copy.pth", bad)
    os.link(root / real, root / "models/back/hard.pth")
    linked(fleet, "b", best, "real.pth")
    linked(fleet, "b", "models/back/to-copy.pth", "copy.pth")
    others = [f"models/back/{name}.pth" for name in ("copy", "hard", "to-copy")]
    for path in (best, *others):
        holds(fleet, "a", path, bad)
    roll_back = ("rm", f"model/{real}", "--version", "newest")
    assert f"would roll back the symlink model/{best}" in fleet.spore("a", *roll_back, "--dry-run").stdout
    fleet.terminate("b")  # the link's writer takes no part
    done = fleet.spore("a", *roll_back)
    assert f"the symlink model/{best} is rolled back" in done.stdout
    assert re.findall(r"warning: model/(\S+) still has", done.stderr) == others
    holds(fleet, "c", best, good)
    started(fleet, "b")
    holds(fleet, "b", best, good)
    fleet.spore("b", "flush")
    assert [newest(fleet, "b", f"model/{path}") for path in (best, *others)] == [plain(good), *[plain(bad)] * 3]

    assert not fleet.spore("a", "rm", "model/models/back/[br]*", "--version", "newest", "--yes").stderr
    for node in HOSTS:
        holds(fleet, node, best, oldest)
    assert (root / best).is_symlink()


def test_recreated_links_publish_no_older_model(fleet: LocalFleet) -> None:
    path, name = "open/best.pth", "open/open/best.pth"
    first = promoted(fleet, "a", "open/first.pth")
    linked(fleet, "a", path, "first.pth")
    holds(fleet, "b", path, first)
    second = promoted(fleet, "b", "open/second.pth")
    linked(fleet, "b", path, "second.pth")
    holds(fleet, "c", path, second)
    for node in ("c", "a"):  # to a replica, and to the node's own model
        assert linked(fleet, node, path, "first.pth").is_symlink()
        assert newest(fleet, node, name) == plain(second)
    third = promoted(fleet, "b", "open/second.pth")
    holds(fleet, "c", f"peers/{name}", third)
    holds(fleet, "c", "open/first.pth", first)
    assert path in fleet.ask("c", "status")["behind"]["paths"]
    linked(fleet, "c", path, "second.pth")
    assert path not in fleet.ask("c", "status")["behind"]["paths"]
    linked(fleet, "c", "open/current.pth", f"../peers/{name}")
    assert not newest(fleet, "c", "open/open/current.pth")
    fleet.spore("c", "safe")


@pytest.mark.parametrize("path", ["open/set.zip.001", "open/large.pth.part-aa"])
def test_the_first_piece_of_a_split_file_replaces_the_previous_one(fleet: LocalFleet, path: str) -> None:
    promoted(fleet, "a", path)  # earlier releases marked no piece as cut off
    piece = model()[:100_000]
    written(fleet, "a", path, piece)
    fleet.spore("a", "flush")
    assert newest(fleet, "a", f"open/{path}") == plain(piece)


def test_a_players_own_link_is_a_warning_whose_remedy_works(fleet: LocalFleet) -> None:
    path = "models/chosen.pth"
    promoted(fleet, "a", "models/candidate.pth")
    link = linked(fleet, "c", path, "candidate.pth")
    best = model()
    written(fleet, "a", path, best)
    holds(fleet, "c", f"peers/model/{path}", best)
    fleet.until(lambda: path in str(fleet.ask("c", "status")["delivery"]), "the link is reported")
    assert f"delete it and run `spore sync model/{path}`" in fleet.spore("c", "doctor").stdout
    link.unlink()
    fleet.spore("c", "sync", f"model/{path}")
    assert link.read_bytes() == best
