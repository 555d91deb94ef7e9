"""Deletes and losses: a delete is a tombstone, and a copy counts until its retraction is committed."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host, Kind
from protocol.values import NO_DIGEST, Presence, Rows, State
from tests.support.core.cores import NOW, Bench, digest, fleet, holding, member, only, place, private, record, sent

NAME = "checkpoint/checkpoints/step-5"
PATH = "checkpoints/step-5"


def ready(**facts: object) -> Bench:
    """Return alpha with sessions to beta and gamma, which accept replicas."""
    return Bench(**facts).boot().connect("beta", "gamma")  # type: ignore[arg-type]


def test_a_private_copy_is_deleted_when_its_last_pending_version_is_dropped() -> None:
    """A file is overwritten twice and then restored, all before any peer has answered."""
    alpha, latest = ready(of=fleet(kinds=(Kind("checkpoint", versions=1),))), "checkpoint/checkpoints/latest"
    named_file = alpha.accepted(NAME, 5)
    for number in (5, 6, 5):
        newest = alpha.accepted(latest, number)
    for peer in ("beta", "gamma"):
        alpha.receipt(peer, newest)
        alpha.receipt(peer, named_file)
    for _ in range(4):
        alpha.tick()
    assert [v.key for v in alpha.catalog.versions(latest)][:1] == [newest.key]
    assert [there.path for there in alpha.catalog.places(digest(5))] == ["checkpoints/latest", PATH]


@pytest.mark.parametrize("replaced", [False, True])
def test_a_file_deleted_while_its_last_receipt_is_committed_is_retracted(replaced: bool) -> None:
    """Its private copy is deleted at the same time, and each relied on the other. Found by `partition --seed
    1400017`.
    """
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    alpha.receipt("beta", made)
    offer = alpha.offer_of("gamma", made)
    assert offer is not None
    (written,) = only(alpha.hears("gamma", m.Receipt(offer.transfer, (holding("gamma", 5),))), f.Commit)
    alpha.handle(alpha.put(NAME, 6) if replaced else e.Withdrawn(place(PATH, 5), "it was removed"))
    alpha.catalog.apply([written.batch])
    alpha.done(e.Durable(written.seq))
    assert list(alpha.catalog.places(digest(5))) == []
    assert sorted(each.node for each in alpha.catalog.holdings(digest(5))) == ["beta", "gamma"]


# --- deletes ---


def test_a_delete_is_a_tombstone_above_the_current_version() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    out = alpha.handle(e.Remove(4, NAME))
    (tombstone,) = only(out, f.Commit)[0].batch.rows.records
    assert (tombstone.state, tombstone.digest, tombstone.size) == (State.DELETED, NO_DIGEST, 0)
    assert only(out, f.Send, f.Answer) == []
    told = alpha.settle()
    assert only(told, f.Answer) == [f.Answer(4, "", tombstone, durable=True)]
    assert sent(told, m.RowsMessage) == [
        ("beta", m.RowsMessage(Rows((tombstone,)))),
        ("gamma", m.RowsMessage(Rows((tombstone,)))),
    ]


def test_a_delete_removes_the_versions_the_holding_and_the_files() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    alpha.done(e.Remove(4, NAME))
    out = alpha.tick()
    dropped = [commit.batch for commit in only(out, f.Commit) if commit.batch.forget_records]
    assert [batch.forget_records for batch in dropped] == [(made.key,)]
    assert [(h.digest, h.present) for batch in dropped for h in batch.rows.holdings] == [(digest(5), False)]
    assert [set(unlink.places) for unlink in only(out, f.Unlink) if unlink.places] == [{place(PATH, 5), private(5)}]
    assert f.Release((made,)) in out
    assert alpha.core.backlog.open == {}
    assert [v.state for v in alpha.catalog.versions(NAME)] == [State.DELETED]


def test_files_are_unlinked_only_after_the_delete_is_committed() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    alpha.done(e.Remove(4, NAME))
    alpha.now_ms += 1_000
    assert only(alpha.handle(e.Timer("tick")), f.Unlink) == []
    assert only(alpha.settle(), f.Unlink) != []


def test_a_deleted_version_that_is_gossiped_again_stays_deleted() -> None:
    """A node that was down may send it, so the tombstone outlives the versions that it deleted."""
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    alpha.done(e.Remove(4, NAME))
    alpha.tick()
    assert only(alpha.told("beta", made), f.Commit) == []


def test_a_put_after_a_delete_recreates_the_name() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    alpha.done(e.Remove(4, NAME))
    again = alpha.accepted(NAME, 5)
    assert alpha.core.ctx.current(NAME) == again


def test_a_name_cannot_be_deleted_twice() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    alpha.done(e.Remove(4, NAME))
    for name in (NAME, "checkpoint/never-was"):
        (answer,) = only(alpha.handle(e.Remove(5, name)), f.Answer)
        assert "there is no artifact" in answer.error


def test_an_ephemeral_host_deletes_only_in_its_own_namespace() -> None:
    alpha = Bench(of=fleet(Host("alpha", address="alpha:7946", ephemeral=True))).boot().connect("beta")
    alpha.accepted(NAME, 5)
    alpha.accepted("game/alpha/games/x.db", 6)
    (refused,) = only(alpha.handle(e.Remove(4, NAME)), f.Answer)
    assert "persistent host" in refused.error
    assert only(alpha.done(e.Remove(5, "game/alpha/games/x.db")), f.Answer)[0].error == ""


def test_a_missing_file_does_not_delete_the_artifact() -> None:
    """If a user removes the file, only the holding is retracted."""
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    for peer in ("beta", "gamma"):
        alpha.receipt(peer, made)
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it was deleted")) + alpha.done(e.Withdrawn(private(5), "gone too"))
    assert [r.state for commit in only(out, f.Commit) for r in commit.batch.rows.records] == []
    assert alpha.catalog.versions(NAME) == (made,)
    assert not alpha.core.ctx.holds(digest(5))


# --- losses ---


def test_a_modified_file_retracts_its_holding_after_the_commit() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    out = alpha.handle(e.Withdrawn(place(PATH, 5), "it changed"))
    (commit,) = out
    assert isinstance(commit, f.Commit)
    assert commit.batch.forget_places == (PATH,)
    assert [(h.digest, h.present) for h in commit.batch.rows.holdings] == [(digest(5), False)]
    assert sent(alpha.settle(), m.RowsMessage) == [
        (peer, m.RowsMessage(commit.batch.rows)) for peer in ("beta", "gamma")
    ]


def test_a_pending_file_that_a_shared_root_peer_moved_aside_is_not_lost() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    out = alpha.done(e.Withdrawn(place(PATH, 5), "a peer has changed it", aside=private(5)))
    assert only(out, f.Report) == []
    assert list(alpha.core.backlog.open) == [made.key]
    assert alpha.core.ctx.places(digest(5)) == [private(5)]
    assert alpha.core.ctx.holds(digest(5))


def test_a_file_replaced_by_an_identical_one_still_counts() -> None:
    """For example, it was restored from a backup, and only its stat differs."""
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    now = replace(place(PATH, 5), inode=77)
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it was restored", aside=now))
    assert [(commit.batch.rows, commit.batch.places) for commit in only(out, f.Commit)] == [(Rows(), (now,))]
    assert alpha.catalog.place(PATH) == now
    assert alpha.core.ctx.holds(digest(5))


def test_a_revalidated_file_does_not_override_data_ingested_meanwhile() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    alpha.handle(alpha.put(NAME, 6))
    alpha.handle(e.Withdrawn(place(PATH, 5), "it was restored", aside=replace(place(PATH, 5), inode=77)))
    alpha.settle()
    assert alpha.catalog.place(PATH) == place(PATH, 6)


def test_a_holding_stays_while_another_file_of_ours_has_the_bytes() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5), place("copy", 5)])
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it changed"))
    assert [(commit.batch.rows, commit.batch.forget_places) for commit in only(out, f.Commit)] == [(Rows(), (PATH,))]
    assert alpha.core.ctx.holds(digest(5))


def test_a_holding_stays_while_another_file_with_the_data_is_being_committed() -> None:
    """A user moves a watched file: the put of the new path and the loss of the old one come together."""
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    alpha.handle(alpha.put("checkpoint/checkpoints/moved", 5, source=f.Inline(b"x")))
    alpha.handle(e.Withdrawn(place(PATH, 5), "it was moved"))
    alpha.settle()
    assert alpha.core.ctx.holds(digest(5))
    assert alpha.catalog.places(digest(5)) == (place("checkpoints/moved", 5),)


def test_two_identical_files_that_vanish_together_retract_their_holding() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5), place("copy", 5)])
    alpha.handle(e.Withdrawn(place(PATH, 5), "it was deleted"))
    alpha.handle(e.Withdrawn(place("copy", 5), "it was deleted"))
    alpha.settle()
    assert alpha.catalog.places(digest(5)) == ()
    assert not alpha.core.ctx.holds(digest(5))


def test_a_file_overwritten_while_its_copy_vanishes_retracts_the_holding() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5), place("copy", 5)])
    alpha.handle(e.Withdrawn(place("copy", 5), "it was deleted"))
    alpha.done(alpha.put(NAME, 6))
    assert not alpha.core.ctx.holds(digest(5))


def test_a_late_loss_report_does_not_forget_the_new_file_at_the_path() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    alpha.handle(alpha.put(NAME, 6))
    alpha.handle(e.Withdrawn(place(PATH, 5), "it changed"))
    alpha.settle()
    assert alpha.catalog.place(PATH) == place(PATH, 6)


def test_a_loss_whose_commit_fails_leaves_the_place_known() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    alpha.handle(e.Withdrawn(place(PATH, 5), "it was deleted"))
    alpha.fail()
    assert alpha.core.ctx.places(digest(5)) == [place(PATH, 5)]


def test_a_put_is_logged_if_only_our_holding_remains_of_its_data() -> None:
    """We have a holding but no file or WAL entry, so this put has the only copy."""
    alpha = ready().has(record(NAME, 5), holding("alpha", 5))
    out = alpha.done(alpha.put(NAME, 5, request=1, watched=False, source=f.Inline(b"x")))
    assert [log.entry.source for log in only(out, f.Log)] == [f.Inline(b"x")]
    assert [answer.error for answer in only(out, f.Answer)] == [""]


def test_a_wal_entry_under_another_name_does_not_protect_the_same_data() -> None:
    """That entry is released when its name is deleted. Found by `deletes --seed 3258`."""
    alpha = ready().has(record(NAME, 5, origin="beta"))
    alpha.accepted("checkpoint/checkpoints/other", 5, watched=False, source=f.Inline(b"x"))
    out = alpha.done(alpha.put(NAME, 5, request=1, watched=False, source=f.Inline(b"x")))
    assert [log.entry.record.name for log in only(out, f.Log)] == [NAME]


def test_a_file_modified_before_replication_is_reported_as_lost_by_name() -> None:
    """Accepted by reference: there never was another copy."""
    alpha = Bench().boot()
    made = alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it changed"))
    (lost,) = [report for report in only(out, f.Report) if report.event == "lost"]
    assert lost.level == "error"
    assert NAME in lost.message
    assert f.Release((made,)) in out
    assert alpha.core.backlog.open == {}


def test_data_in_the_wal_is_not_lost_with_its_file() -> None:
    alpha = Bench().boot()
    made = alpha.accepted(NAME, 5, source=f.Inline(b"x"))
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it changed"))
    assert only(out, f.Release) == []
    assert [report.event for report in only(out, f.Report)] == []
    assert list(alpha.core.backlog.open) == [made.key]


@pytest.mark.parametrize("lives", [1, 2])
def test_a_version_stays_pending_while_its_private_file_is_missing(lives: int) -> None:
    """A briefly unmounted store shows no files at all, so the WAL must keep its entries."""
    alpha = Bench().boot()
    made = alpha.accepted(NAME, 5)
    if lives == 2:
        entries = [log.entry for log in only(alpha.effects, f.Log)]
        alpha = Bench(boot=2).has(made, places=[place(PATH, 5), private(5)]).boot(pending=entries)
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it is gone")) + alpha.done(e.Withdrawn(private(5), "it is gone"))
    assert only(out, f.Release) == []
    assert [report.event for report in only(out, f.Report)] == []
    assert list(alpha.core.backlog.open) == [made.key]


def test_a_loss_committed_just_before_a_crash_is_reported_at_the_next_start() -> None:
    """It can never be sent, however often it is offered. Found by `swarm --seed 2103`."""
    source = f.Referenced(place(PATH, 5))
    made = Bench().boot().accepted(NAME, 5, source=source)
    alpha = Bench(boot=2).has(made)
    out = alpha.done(e.Boot((f.Entry(made, source),), 0))
    assert [report.event for report in only(out, f.Report) if report.level == "error"] == ["lost"]
    assert f.Release((made,)) in out
    assert alpha.core.backlog.open == {}


@pytest.mark.parametrize("peers", ["there", "said goodbye", "had it before"])
def test_a_wal_release_lost_in_a_power_cut_is_not_reported_as_a_loss(peers: str) -> None:
    """Releases are not fsynced, but later commits are: here, that the user removed the replicated file."""
    source, alpha = f.Referenced(place(PATH, 5)), ready()
    made = alpha.accepted(NAME, 5, source=source)
    alpha.now_ms += -1_000 if peers == "had it before" else 1_000
    assert f.Release((made,)) in alpha.receipt("beta", made) + alpha.receipt("gamma", made)
    presence = Presence.LEFT if peers == "said goodbye" else Presence.IN
    rows = [member(node, presence=presence) for node in ("beta", "gamma")]
    again = Bench(boot=2).has(made, *rows, *(h for h in alpha.catalog.holdings(digest(5)) if h.node != "alpha"))
    out = again.done(e.Boot((f.Entry(made, source),), 0))
    assert [report.event for report in only(out, f.Report)] == []
    assert f.Release((made,)) in out
    assert again.core.backlog.open == {}


def test_an_old_holding_of_a_lost_node_does_not_hide_a_loss() -> None:
    alpha = Bench().has(member("beta", presence=Presence.LEFT), holding("beta", 5, seq=1)).boot()
    alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it changed"))
    assert [report.event for report in only(out, f.Report)] == ["lost"]


@pytest.mark.parametrize("excluded", [False, True])
def test_a_referenced_file_overwritten_before_replication_is_a_loss(excluded: bool) -> None:
    """An excluded node has no holding to retract, and offered it forever. Found by `swarm --seed 1400187`."""
    alpha = ready(of=fleet(Host("alpha", address="alpha:7946", excluded=excluded)))
    made = alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    out = alpha.done(alpha.put(NAME, 6))
    assert [report.event for report in only(out, f.Report) if report.level == "error"] == ["lost"]
    assert f.Release((made,)) in out
    assert made.key not in alpha.core.backlog.open


def test_a_version_with_one_remote_copy_is_not_lost() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    alpha.receipt("beta", made)
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it changed"))
    assert [report.event for report in only(out, f.Report)] == []


def test_a_put_that_is_replayed_after_a_crash_retracts_the_copy_that_it_overwrote():
    old, new = record(NAME, 5), record(NAME, 6, "alpha", at_ms=NOW + 1)
    alpha = Bench(boot=2).has(old, holding("alpha", 5), places=(place(PATH, 5),))
    alpha.boot([f.Entry(new, f.Referenced(place(PATH, 6)))], new.hlc)
    assert alpha.catalog.place(PATH).digest == new.digest
    assert not alpha.core.ctx.holds(old.digest)


def test_an_unsent_version_of_a_database_that_is_now_live_is_no_error() -> None:
    alpha = Bench().boot()
    made = alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it changed", is_live=True))
    assert [report.level for report in only(out, f.Report)] == ["info"]
    assert f.Release((made,)) in out
