"""The comparison with a plain directory notices each sort of difference. These tests run no agents."""

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.stress.comparison.journal import DifferenceError, Journal
from tests.stress.comparison.layout import SITES
from tests.stress.comparison.programs import Programs
from tests.stress.comparison.reference import Difference, Item, Reference
from tests.stress.comparison.sites import Site

pytestmark = [pytest.mark.main, pytest.mark.system]
FILE = "samples/a.dat"
DATABASE = "studies/a.db"
LOG = "logs/a.jsonl"


@pytest.fixture
def reference(tmp_path: Path) -> Iterator[Reference]:
    with closing(Reference(tmp_path / "plain", {site: Site(tmp_path / site) for site in SITES})) as made:
        made.items = {path: Item(path, "actor", exists=True, creations=1) for path in (FILE, DATABASE, LOG)}
        for programs in (made.plain, *made.sites.values()):
            programs.write_in_place(FILE, b"one")
            programs.commit(DATABASE, [b"one"], "WAL")
            programs.append(LOG, [b"one"])
        made.follow(made.items[LOG])
        assert made.differences() == []
        yield made


@pytest.mark.parametrize(
    ("site", "damage", "report"),
    [
        ("learner", lambda root: root.delete(FILE), "is missing"),
        ("actor", lambda root: root.delete(FILE), "is missing"),
        ("nfs", lambda root: root.write_in_place(FILE, b"two"), "is different"),
        ("nfs", lambda root: root.commit(DATABASE, [b"two"], "WAL"), "is different"),
        ("holder", lambda root: root.write_in_place("peers/b.dat", b""), "is extra"),
        ("learner", lambda root: root.write_in_place(f"synced/actor/{FILE}", b"one"), "is extra"),
        ("learner", lambda root: root.write_in_place("studies/b.db-wal", b""), "is extra"),
        ("learner", lambda root: root.commit("studies/a~20260301T143000Z.db", [], "WAL"), "is extra"),
        ("rental", lambda root: (root.root / "nets/a").mkdir(parents=True), "is extra"),
    ],
)
def test_a_wrong_path_is_reported(
    reference: Reference, site: str, damage: Callable[[Programs], None], report: str
) -> None:
    damage(reference.sites[site])
    (difference,) = reference.differences()
    assert difference.site == site
    assert difference.what.startswith(report)


def test_a_log_that_is_replaced_instead_of_extended_is_reported(reference: Reference) -> None:
    for programs in (reference.plain, reference.sites["actor"], reference.sites["nfs"]):
        programs.append(LOG, [b"two"])
    reference.sites["learner"].write_by_rename(LOG, (reference.plain.root / LOG).read_bytes())
    assert [(each.site, each.path) for each in reference.differences()] == [("learner", LOG)]


def test_only_the_writer_may_keep_a_removed_database(reference: Reference) -> None:
    reference.delete(reference.items[DATABASE], spares_original=True)
    assert {each.site for each in reference.differences()} == set(SITES) - {"actor"}


def test_a_failure_shows_restarts_and_the_history_of_its_path(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "history.log", timeout_seconds=0)
    journal.note("write", "nets/a")
    journal.note("unrelated", "nets/c")
    journal.note("restart")
    journal.note("move", "nets/a", "nets/b")
    with pytest.raises(DifferenceError) as raised:
        journal.expect_none(lambda: [Difference("actor", "nets/b/a.dat", "is missing")])
    assert [line.split()[-1] for line in str(raised.value).splitlines()[3:]] == ["write", "restart", "move"]
