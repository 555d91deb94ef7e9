"""A holder acknowledges the archive of a directory of many files, and extracts it afterwards."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.maintenance.sweep import FIRST_MS
from protocol.names import folder_name
from protocol.values import MANY_FILES_MARK, Place, Record
from tests.support.cores import NOW, Bench, digest, holding, only, private, record, sent

NAME, PATH = folder_name("checkpoint/set"), "set/"
FIRST = record(NAME, 1, meta=(MANY_FILES_MARK,))
SECOND = record(NAME, 2, at_ms=NOW + 1, meta=(MANY_FILES_MARK,))


def holder(*rows: object, places: tuple[Place, ...] = ()) -> Bench:
    return Bench().has(*rows, places=places).boot().connect("beta", "gamma", "delta")


def paths(effects: list[f.Effect]) -> list[tuple[Record, str | None]]:
    return [(item.record, item.path) for publish in only(effects, f.Publish) for item in publish.items]


def unlinked(effects: list[f.Effect]) -> list[str]:
    return [place.path for unlink in only(effects, f.Unlink) for place in unlink.places]


def finish(alpha: Bench, effects: list[f.Effect]) -> list[f.Effect]:
    (publish,) = only(effects, f.Publish)
    return alpha.done(e.Published(publish.op, tuple((i.record, alpha.published_at(i)) for i in publish.items)))


def swept(alpha: Bench) -> list[f.Effect]:
    (scan,) = only(alpha.tick(FIRST_MS), f.Scan)
    return alpha.done(e.Scanned(scan.op, *alpha.catalog.scan(scan.after, scan.limit)))


def test_the_receipt_precedes_the_extraction_and_the_archive_outlasts_it() -> None:
    alpha = holder()
    stored = alpha.holds_from("beta", FIRST)
    assert [[each.digest for each in receipt.holdings] for _, receipt in sent(stored, m.Receipt)] == [[digest(1)]]
    assert paths(stored) == [(FIRST, PATH)]
    assert unlinked(stored + alpha.tick() + alpha.tick()) == []
    assert unlinked(finish(alpha, stored) + alpha.tick()) == [private(1).path]
    assert [place.path for place in alpha.catalog.places(digest(1))] == [PATH]
    assert alpha.core.ctx.holds(digest(1))


@pytest.mark.parametrize(
    ("arriving", "others"),
    [
        (replace(FIRST, meta=()), ()),
        (replace(FIRST, name=folder_name("model/set")), ()),
        (FIRST, ("gamma", "delta")),
    ],
    ids=["few files", "wanted here", "durable"],
)
def test_other_directories_are_extracted_before_their_receipt(arriving: Record, others: tuple[str, ...]) -> None:
    alpha = holder(*(holding(node, 1) for node in others))
    assert paths(alpha.arrives("beta", arriving)) == [(arriving, PATH)]


def test_a_newer_version_is_extracted_after_the_older_one() -> None:
    alpha = holder()
    extracting = alpha.holds_from("beta", FIRST)
    waiting = alpha.holds_from("beta", SECOND, transfer=8)
    assert (len(sent(waiting, m.Receipt)), paths(waiting)) == (1, [])
    assert paths(finish(alpha, extracting)) == [(SECOND, PATH)]


def test_a_failed_extraction_keeps_the_archive_until_the_sweep_retries() -> None:
    alpha = holder()
    (publish,) = only(alpha.holds_from("beta", FIRST), f.Publish)
    out = alpha.done(e.Published(publish.op, (), ((FIRST, "the disk is full"),))) + alpha.tick()
    assert (paths(out), unlinked(out), alpha.core.ctx.holds(digest(1))) == ([], [], True)


@pytest.mark.parametrize("is_extracted", [False, True])
def test_the_sweep_continues_after_a_restart(is_extracted: bool) -> None:
    tree = Place(PATH, digest(1), 1, 99, FIRST.size, 1, published=True)
    copies = (holding(node, 1) for node in ("alpha", "beta", "gamma"))
    alpha = holder(FIRST, *copies, places=(private(1), *[tree] * is_extracted))
    out = swept(alpha) + alpha.tick()
    assert (paths(out), unlinked(out)) == (([], [private(1).path]) if is_extracted else ([(FIRST, PATH)], []))
