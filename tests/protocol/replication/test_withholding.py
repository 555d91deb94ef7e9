"""Files that must not become a name's newest version: those of other roles, cut-off ones and symlinks."""

from dataclasses import replace
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.fleet import Host, Kind
from protocol.maintenance.sweep import FIRST_MS
from protocol.replication.withholding import CUT_MARK, WITHHELD_MARK
from protocol.values import CONFLICT_OF, LINK_MARK, State
from tests.support.core.cores import NOW, Bench, fleet, holding, only, place, record

NAME, PATH = "model/models/best.pth", "models/best.pth"
PEERS = ("beta", "gamma", "delta")


def ready(*hosts: Host, **settings: Any) -> Bench:
    return Bench(of=fleet(*hosts, kinds=(Kind("model", strategy="broadcast", **settings),))).boot().connect(*PEERS)


@pytest.mark.parametrize(("role", "state"), [("training", State.DELETED), ("selfplay", State.LIVE)])
def test_only_a_publishers_deletion_propagates(role: str, state: State) -> None:
    alpha = ready(Host("alpha", role=role), publishers=("training",), delete="propagate")
    alpha.has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    alpha.done(e.Withdrawn(place(PATH, 5), "deleted"))
    alpha.done(e.Vacated(PATH, NOW))
    assert alpha.catalog.versions(NAME)[0].state is state


def test_a_player_publishes_for_a_trainer_on_its_root() -> None:
    hosts = Host("alpha", role="selfplay", nfs_group="alpha"), Host("omega", role="training", nfs_group="alpha")
    assert ready(*hosts, publishers=("training",)).accepted(NAME, 5).name == NAME


def test_a_cut_off_file_gets_a_name_without_a_whole_version() -> None:
    alpha = ready()
    assert [alpha.accepted(NAME, number, meta=(CUT_MARK,)).name for number in (5, 6)] == [NAME, NAME]


@pytest.mark.parametrize(("group", "path"), [("beta", None), (None, PATH)])
def test_a_cut_off_first_version_is_delivered_unless_a_group_wrote_it(group: str | None, path: str | None) -> None:
    alpha = ready(Host("beta", nfs_group=group))
    (publish,) = only(alpha.arrives("beta", record(NAME, 5, meta=(CUT_MARK,))), f.Publish)
    assert publish.items[0].path == path


def test_a_whole_version_keeps_its_path_if_the_writer_of_a_cut_off_one_did_not_know_it() -> None:
    alpha = ready(versions=1, handover=True)
    whole, cut = record(NAME, 5), record(NAME, 6, "gamma", at_ms=NOW + 9, meta=(CUT_MARK,))
    alpha.told("beta", whole, cut, *(holding(peer, number) for peer in PEERS for number in (5, 6)))
    alpha.tick()
    for version, path in ((whole, PATH), (cut, None)):
        (publish,) = only(alpha.arrives(version.origin, version), f.Publish)
        assert publish.items[0].path == path


def test_the_previous_version_does_not_replace_a_file_that_its_trainer_is_completing() -> None:
    alpha = ready(handover=True)
    whole = alpha.accepted(NAME, 5)
    alpha.accepted(NAME, 6, meta=(CUT_MARK,))
    (publish,) = only([effect for peer in PEERS for effect in alpha.receipt(peer, whole)], f.Publish)
    assert publish.items[0].path != PATH


@pytest.mark.parametrize("mtime_s", [NOW // 1000 - 600, NOW // 1000 + 600])
@pytest.mark.parametrize(("saved_ms", "origin"), [(NOW - 30, "beta"), (NOW - 10, "alpha"), (NOW + 10, "alpha")])
def test_a_link_to_a_model_from_before_all_kept_versions_publishes_nothing(
    saved_ms: int, origin: str, mtime_s: int
) -> None:
    own = record("model/models/own.pth", 5, "alpha", at_ms=saved_ms)
    alpha = ready(versions=2, handover=True).has(record(NAME, 6), record(NAME, 7, at_ms=NOW - 20), own)
    link = place(PATH, 5, mtime_s=mtime_s).left_alone()
    alpha.done(replace(alpha.put(NAME, 5, meta=(LINK_MARK,)), place=link))
    assert alpha.catalog.versions(NAME)[0].origin == origin


def test_a_model_gets_its_file_if_its_content_arrives_under_the_name_of_a_link() -> None:
    alpha = ready()
    link, target = record(NAME, 5, meta=(LINK_MARK,)), record("model/models/v1.pth", 5)
    alpha.told("beta", link, target)
    published = only(alpha.holds_from("beta", link), f.Publish)
    assert "models/v1.pth" in [item.path for publish in published for item in publish.items]


def test_a_withheld_file_of_a_per_node_kind_gets_no_path() -> None:
    name = "model/beta/models/best.pth"
    copy = record(f"{name}~beta~incomplete", 5, meta=(CUT_MARK, (CONFLICT_OF, name), WITHHELD_MARK))
    (publish,) = only(ready(namespace="node").arrives("beta", copy), f.Publish)
    assert publish.items[0].path is None


def test_the_second_name_of_one_content_gets_its_file_after_a_crash() -> None:
    alpha = ready().has(record(NAME, 5), record("model/models/v1.pth", 5), places=[place("models/v1.pth", 5)])
    alpha.has(*(holding(node, 5) for node in ("alpha", *PEERS)))
    (scan,) = only(alpha.tick(FIRST_MS), f.Scan)
    published = only(alpha.done(e.Scanned(scan.op, *alpha.catalog.scan(scan.after, scan.limit))), f.Publish)
    assert [item.path for publish in published for item in publish.items] == [PATH]


@pytest.mark.parametrize(("role", "target", "count"), [("training", 5, 1), ("training", 6, 0), ("selfplay", 5, 0)])
def test_a_publisher_logs_that_its_link_promotes_nothing(role: str, target: int, count: int) -> None:
    alpha = ready(Host("alpha", role=role), publishers=("training",))
    alpha.has(record(NAME, 6), record("model/models/other.pth", target))
    effects = alpha.done(replace(alpha.put(NAME, target, meta=(LINK_MARK,)), place=place(PATH, target).left_alone()))
    assert sum("symlink" in report.message for report in only(effects, f.Report)) == count
