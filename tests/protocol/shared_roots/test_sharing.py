"""Shared-root peers are verified by marker files, contradictions are logged, and their files are served."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host, Kind
from protocol.names import rescued_path
from protocol.replication.user_files import IN_ROOT_MARK, PUT_FROM_ROOT_MARK
from protocol.shared_roots.peers import CACHED_MS_MAX, CHECK_MS
from protocol.transfers.holders import holders
from protocol.values import CONFLICT_OF, DELETED_BYTES, DELETED_ORIGIN, DELETED_STAMP, SNAPSHOT_MARK, State
from tests.support.core.cores import NOW, Bench, digest, fleet, holding, only, place, private, record, sent, store_of

KINDS = (Kind("npz"), Kind("game", namespace="node"), Kind("net", strategy="broadcast"))
OURS = store_of("alpha")
NONCE = b"\7" * 16
GROUP = tuple(Host(node, address=f"{node}:7946", nfs_group="alpha") for node in ("alpha", "beta"))


def ready(*hosts: Host) -> Bench:
    return Bench(of=fleet(*hosts, kinds=KINDS)).boot().connect("beta", store=OURS).connect("gamma", "delta")


def looks(effects: list[f.Effect]) -> list[tuple[str, bytes]]:
    return [(look.peer, look.nonce) for look in only(effects, f.LookForMark)]


def reported(effects: list[f.Effect]) -> list[str]:
    return [report.event for report in only(effects, f.Report) if report.event.startswith("mate_")]


def test_a_marker_is_written_at_startup_and_its_nonce_sent_to_nodes_with_our_store() -> None:
    alpha = Bench(of=fleet(kinds=KINDS))
    (mark,) = only(alpha.done(e.Boot((), 0)), f.Mark)
    alpha.connect("beta", store=OURS).connect("gamma")
    assert sent(alpha.tick(), m.RootPeerHello) == [("beta", m.RootPeerHello(OURS, mark.nonce))]
    assert sent(alpha.tick(), m.RootPeerHello) == []


def test_a_shared_root_peer_is_confirmed_once_its_marker_is_seen() -> None:
    alpha = ready()
    assert looks(alpha.hears("beta", m.RootPeerHello(OURS, NONCE))) == [("beta", NONCE)]
    assert not alpha.core.root_peers.root_peers["beta"].seen
    out = alpha.done(e.MarkSeen("beta", NONCE, True))
    assert only(out, f.ClaimFiles) == [f.ClaimFiles()]
    assert reported(out) == ["mate_found"]  # the hosts file does not say so
    assert alpha.core.root_peers.root_peers["beta"].seen


def test_a_shared_root_peer_in_the_hosts_file_is_not_reported() -> None:
    alpha = ready(*GROUP)
    alpha.hears("beta", m.RootPeerHello(OURS, NONCE))
    assert reported(alpha.done(e.MarkSeen("beta", NONCE, True)) + alpha.tick()) == []


def test_a_marker_is_polled_for_longer_than_nfs_caches() -> None:
    alpha = ready()
    alpha.hears("beta", m.RootPeerHello(OURS, NONCE))
    spent = 0
    while spent < CACHED_MS_MAX - CHECK_MS:
        assert reported(alpha.done(e.MarkSeen("beta", NONCE, False))) == []
        assert looks(alpha.tick(CHECK_MS)) == [("beta", NONCE)]
        spent += CHECK_MS
    alpha.tick(CHECK_MS)
    assert reported(alpha.done(e.MarkSeen("beta", NONCE, False))) == ["mate_contradicted"]
    (message,) = alpha.core.root_peers.contradictions().values()
    assert "one is a copy" in message
    assert reported(alpha.tick(CHECK_MS) + alpha.done(e.MarkSeen("beta", NONCE, False))) == []  # logged only once


def test_a_marker_from_an_earlier_run_proves_nothing() -> None:
    alpha = ready()
    alpha.hears("beta", m.RootPeerHello(OURS, NONCE))
    alpha.hears("beta", m.RootPeerHello(OURS, rb"\8" * 16))
    assert only(alpha.done(e.MarkSeen("beta", NONCE, True)), f.ClaimFiles) == []


def test_a_node_with_another_store_is_not_checked() -> None:
    alpha = ready()
    assert looks(alpha.hears("gamma", m.RootPeerHello(store_of("gamma"), NONCE))) == []


def test_a_declared_shared_root_peer_with_another_store_is_reported() -> None:
    group = tuple(Host(node, address=f"{node}:7946", nfs_group="alpha") for node in ("alpha", "gamma"))
    alpha = ready(*group)
    assert reported(alpha.tick()) == ["mate_contradicted"]
    assert reported(alpha.tick()) == []  # logged only once
    assert "gamma shares our root, but it has a different one" in alpha.core.root_peers.contradictions()["gamma"]


# --- files of shared-root peers ---


def test_a_peers_holding_in_our_store_is_indexed_at_once() -> None:
    alpha = ready()
    out = alpha.told("beta", record("npz/x", 5, "gamma"), holding("beta", 5, store=OURS))
    assert [(look.record.name, look.path) for look in only(out, f.Index)] == [("npz/x", "x"), ("npz/x", "peers/npz/x")]


def test_an_indexed_file_gets_a_place_but_no_holding_of_ours() -> None:
    alpha, made = ready(), record("npz/x", 5, "gamma")
    alpha.told("beta", made, holding("beta", 5, store=OURS))
    alpha.done(e.Indexed(made, replace(place("x", 5), published=True)))
    assert [known.path for known in alpha.catalog.places(digest(5))] == ["x"]
    assert [held.node for held in alpha.catalog.holdings(digest(5))] == ["beta"]


def test_a_file_that_is_invisible_or_retracted_is_not_indexed() -> None:
    alpha, made = ready(), record("npz/x", 5, "gamma")
    alpha.told("beta", made, holding("beta", 5, store=OURS))
    assert only(alpha.done(e.Indexed(made, None)), f.Commit) == []
    alpha.told("beta", holding("beta", 5, store=OURS, seq=NOW << 17, present=False))
    assert only(alpha.done(e.Indexed(made, place("x", 5))), f.Commit) == []


def test_a_fetch_uses_every_node_on_a_holders_root() -> None:
    alpha = Bench(of=fleet(kinds=KINDS)).boot()
    alpha.connect("beta", "gamma", store=store_of("shared")).connect("delta")
    alpha.told("beta", record("npz/x", 5, "delta"), holding("beta", 5, store=store_of("shared")))
    assert sorted(holders(alpha.core.ctx, alpha.core.members, digest(5))) == ["beta", "gamma"]


def test_the_first_eligible_node_of_an_nfs_group_fetches_for_all() -> None:
    """The node before it in name order is full."""
    beta = Bench("beta", of=fleet(kinds=KINDS), store=OURS).boot().connect("alpha", store=OURS)
    assert not beta.core.policy.receives_for_store()
    full = replace(beta.core.members.alive["alpha"], accepting=False, seq=NOW << 17)
    beta.told("alpha", full)
    assert beta.core.policy.receives_for_store()


def test_a_restarted_peer_gets_the_nonce_again() -> None:
    alpha = ready()
    (greeting,) = sent(alpha.tick(), m.RootPeerHello)
    alpha.loses("beta")
    alpha.connect("beta", store=OURS)
    assert sent(alpha.tick(), m.RootPeerHello) == [greeting]
    assert sent(alpha.tick(), m.RootPeerHello) == []


def test_a_peers_per_node_file_is_indexed_at_the_path_of_its_original() -> None:
    made = record("game/beta/x", 5, meta=(IN_ROOT_MARK,))
    out = ready(*GROUP).told("beta", made, holding("beta", 5, store=OURS))
    assert only(out, f.Index)[0].path == "x"


def test_a_file_or_database_of_our_root_gets_no_replica_in_it() -> None:
    for mark in (IN_ROOT_MARK, SNAPSHOT_MARK):
        out = ready(*GROUP).arrives("gamma", record("game/beta/x", 5, meta=(mark,)))
        assert [item.path for publish in only(out, f.Publish) for item in publish.items] == [None]


def test_only_one_node_of_a_root_creates_another_name_of_stored_content() -> None:
    ours = store_of("beta")
    beta = Bench("beta", of=fleet(*GROUP, kinds=KINDS)).boot().connect("alpha", store=ours).connect("gamma")
    beta.has(record("net/x", 5, "gamma"), holding("alpha", 5, store=ours), holding("beta", 5), places=[place("x", 5)])
    out = beta.told("gamma", record("net/y", 5, "gamma")) + beta.tick()
    assert only(out, f.Publish) == []
    assert {look.path for look in only(out, f.Index)} == {"y"}


def test_a_peers_file_is_indexed_although_its_holding_arrives_before_its_record() -> None:
    alpha = ready(*GROUP)
    alpha.told("beta", holding("beta", 5, store=OURS))
    version = record("npz/x", 5, "beta", meta=(IN_ROOT_MARK,))
    assert f.Index(version, "x") in alpha.told("beta", version)


def test_our_copy_is_checked_when_a_root_peer_retracts_the_same_content() -> None:
    """Until we retract it too, the store counts as a holder, and nobody fetches the file again."""
    alpha = ready(*GROUP).has(record("npz/x", 5, "gamma"), holding("alpha", 5), places=[place("x", 5)])
    retractions = [holding("beta", number, store=OURS, present=False) for number in (5, 6)]
    (check,) = only(alpha.told("beta", *retractions), f.CheckHeld)
    assert check.stays == (digest(5),)


def test_a_peers_original_that_blocks_a_newer_version_is_indexed() -> None:
    original = record("net/x", 5, meta=(IN_ROOT_MARK,))
    beside = replace(place("peers/net/x", 6), published=True)
    alpha = ready(*GROUP).has(original, record("net/x", 6, "gamma", NOW + 1), holding("alpha", 6), places=[beside])
    assert f.Index(original, "x") in alpha.done(e.ReviewPaths(("net/x",)))


def test_a_peers_original_is_not_published_although_we_still_list_the_replica_that_it_replaced() -> None:
    places = [replace(place("x", 5), published=True), place("equal", 6)]
    alpha = ready(*GROUP).has(record("net/x", 5, "gamma"), holding("alpha", 6), places=places)
    assert only(alpha.told("beta", record("net/x", 6, at_ms=NOW + 1, meta=(IN_ROOT_MARK,))), f.Publish) == []


def published_paths(effects: list[f.Effect]) -> list[str | None]:
    return [item.path for publish in only(effects, f.Publish) for item in publish.items]


@pytest.mark.parametrize("mark", [IN_ROOT_MARK, PUT_FROM_ROOT_MARK])
@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize(
    ("is_declared", "is_found", "is_shared"),
    [(False, None, False), (False, False, False), (True, False, False), (False, True, True), (True, None, True)],
)
def test_a_version_from_a_copy_of_our_root_replaces_our_older_replica(
    mark: tuple[str, int], is_stored: bool, is_declared: bool, is_found: bool | None, is_shared: bool
) -> None:
    alpha = ready(*GROUP * is_declared)
    if is_found is not None:
        alpha.hears("beta", m.RootPeerHello(OURS, NONCE))
        alpha.tick(CACHED_MS_MAX)
        alpha.done(e.MarkSeen("beta", NONCE, is_found))
    alpha.has(record("net/x", 5, meta=(mark,)), holding("alpha", 5), places=[replace(place("x", 5), published=True)])
    newer = record("net/x", 6, at_ms=NOW + 1, meta=(mark,))
    if is_stored:
        alpha.has(holding("alpha", 6), places=[private(6)])
        out = alpha.told("beta", newer) + alpha.tick(60_000)
    else:
        out = alpha.arrives("gamma", newer)
    assert ("x" in published_paths(out)) is not is_shared


@pytest.mark.parametrize("is_shared", [False, True])
def test_replacing_a_replica_is_not_left_to_a_copy_of_our_root(is_shared: bool) -> None:
    ours = store_of("beta")
    beta = Bench("beta", of=fleet(*GROUP * is_shared, kinds=KINDS)).boot().connect("alpha", store=ours).connect("gamma")
    places = [replace(place("x", 5), published=True), private(6)]
    beta.has(record("net/x", 5, "gamma"), holding("alpha", 6, store=ours), holding("beta", 6), places=places)
    out = beta.told("gamma", record("net/x", 6, "gamma", NOW + 1)) + beta.tick(60_000)
    assert ("x" in published_paths(out)) is not is_shared


def test_an_unconfirmed_root_peers_original_does_not_return_to_an_empty_path() -> None:
    alpha = ready().has(holding("alpha", 6), places=[private(6)])
    assert published_paths(alpha.told("beta", record("net/x", 6, meta=(IN_ROOT_MARK,))) + alpha.tick(60_000)) == []


def test_a_version_that_two_nodes_have_published_loses_its_second_path() -> None:
    made = record("net/x", 5, "gamma")
    first, second = (replace(place(path, 5), published=True) for path in ("x", "peers/net/x"))
    alpha = ready(*GROUP).has(made, holding("alpha", 5), places=[first, second])
    (publish,) = only(alpha.done(e.ReviewPaths((made.name,))), f.Publish)
    out = alpha.done(e.Published(publish.op, ((made, first),)))
    assert [each for unlink in only(out, f.Unlink) for each in unlink.places] == [second]


def test_a_deleted_replica_that_only_an_absent_peer_has_listed_is_removed() -> None:
    meta = ((DELETED_BYTES, digest(5).hex()), (DELETED_ORIGIN, "gamma"), (DELETED_STAMP, 1))
    tombstone = replace(record("net/x", 0, "gamma", meta=meta), state=State.DELETED, size=0)
    alpha = Bench(of=fleet(*GROUP, kinds=KINDS)).has(tombstone, holding("beta", 5, store=OURS)).boot().connect("gamma")
    (look,) = only(alpha.done(e.ReviewPaths(("net/x",))), f.Index)
    replica = replace(place(look.path, 5), published=True)
    alpha.done(e.Indexed(look.record, replica))
    assert [unlink.places for unlink in only(alpha.done(e.ReviewPaths(("net/x",))), f.Unlink)] == [(replica,)]


def test_the_sweep_finds_such_a_replica_although_its_name_was_written_again() -> None:
    meta = ((DELETED_BYTES, digest(5).hex()), (DELETED_ORIGIN, "gamma"), (DELETED_STAMP, 1))
    tombstone = replace(record("npz/x", 0, "gamma", meta=meta), state=State.DELETED, size=0)
    unwanted = replace(record("npz/x", 6, "gamma"), hlc=tombstone.hlc + 1)
    alpha = Bench(of=fleet(*GROUP, kinds=KINDS)).has(tombstone, unwanted, holding("beta", 5, store=OURS))
    alpha.boot().connect("gamma")
    (scan,) = only(alpha.tick(600_000), f.Scan)
    (look,) = only(alpha.done(e.Scanned(scan.op, ((tombstone, ()), (unwanted, ())), True)), f.Index)
    replica = replace(place(look.path, 5), published=True)
    alpha.done(e.Indexed(look.record, replica))
    assert [unlink.places for unlink in only(alpha.done(e.ReviewPaths(("npz/x",))), f.Unlink)] == [(replica,)]


def test_relocation_does_not_restore_a_peers_original_that_a_user_has_moved() -> None:
    kinds = (Kind("game", namespace="node", replicas="synced"),)
    made = record("game/beta/x", 5, meta=(IN_ROOT_MARK,))
    alpha = Bench(of=fleet(*GROUP, kinds=kinds)).boot().connect("beta", store=OURS)
    alpha.has(made, holding("alpha", 5), places=[place("moved", 5)]).tick()
    assert not alpha.core.sweep.relocation._is_misplaced(made)


@pytest.mark.parametrize(("content", "checked"), [(1, ["a.bin"]), (3, [])])
def test_a_member_checks_a_listed_file_only_if_its_content_returns_as_a_new_version(content, checked) -> None:
    versions = (record("net/a.bin", 1, "gamma", NOW - 3), record("net/a.bin", 2, "gamma", NOW - 2))
    alpha = Bench(of=fleet(*GROUP, kinds=KINDS)).has(*versions, holding("alpha", 1), places=[place("a.bin", 1)])
    alpha.boot().connect("gamma")
    out = alpha.told("gamma", record("net/a.bin", content, "gamma", NOW - 1))
    assert [file.path for check in only(out, f.CheckFiles) for file in check.places] == checked


@pytest.mark.parametrize("state", [State.LIVE, State.DELETED])
def test_a_member_stores_a_record_whose_name_has_no_path(state) -> None:
    alpha = ready(*GROUP).has(record("net/a.bin", 1, "gamma"), holding("alpha", 1), places=[place("a.bin", 1)])
    foreign = record("net/.spore/a.bin", 1, "gamma", state=state)
    alpha.told("gamma", foreign, holding("beta", 1)._replace(store=OURS))
    alpha.tick()
    assert alpha.catalog.record(foreign.key) == foreign


def test_a_member_publishes_a_returning_version_as_soon_as_its_replaced_file_is_withdrawn() -> None:
    replica = replace(place("a.bin", 1), published=True)
    rescued = replace(replica, path=rescued_path(replica.digest, ""), private=True)
    versions = (record("net/a.bin", 1, "gamma", NOW - 3), record("net/a.bin", 2, "gamma", NOW - 2))
    returning = record("net/a.bin", 1, "gamma", NOW - 1)
    alpha = Bench(of=fleet(*GROUP, kinds=KINDS)).has(*versions, holding("alpha", 1), places=[replica])
    alpha.boot().connect("gamma").told("gamma", returning)
    alpha.done(e.Withdrawn(replica, "it was replaced", aside=rescued))
    effects = alpha.done(e.FilesChecked((returning.key,)))
    published = [(item.record, item.path) for publish in only(effects, f.Publish) for item in publish.items]
    assert published == [(returning, "a.bin")]


def test_a_conflict_copy_whose_file_name_cannot_be_published_has_no_valid_name() -> None:
    alpha = Bench(of=fleet(kinds=(Kind("game", ("games/*",), namespace="node"),))).boot()
    kind = alpha.core.ctx.kind("game/gamma/a")
    for original, is_valid in (("game/gamma/a.db", True), ("game/gamma/a.db-wal", False)):
        conflict_copy = replace(record(f"{original}~x", 1, "gamma"), meta=((CONFLICT_OF, original),))
        assert alpha.core.policy.has_valid_name(kind, conflict_copy) is is_valid
