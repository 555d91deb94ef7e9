"""The replica deletes and loses: a delete is a tombstone, and a copy counts until its loss is written."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host, Kind
from protocol.values import NO_DIGEST, Presence, Rows, State
from tests.support.cores import Bench, digest, fleet, holding, member, only, place, private, record, sent

NAME = "checkpoint/checkpoints/step-5"
PATH = "checkpoints/step-5"


def ready(**facts: object) -> Bench:
    """Alpha with sessions to beta and gamma, which can hold."""
    return Bench(**facts).boot().connect("beta", "gamma")  # type: ignore[arg-type]


def test_a_private_copy_goes_with_the_last_version_that_owed_it_though_that_was_given_up() -> None:
    """One file is copied over another, then a third one, and the first again, before anybody has answered."""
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
def test_a_file_that_goes_while_its_last_receipt_is_written_is_stated_no_longer(replaced: bool) -> None:
    """Its private copy goes at that moment, too: each counted on the other. Found by `partition --seed 1400017`."""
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


def test_after_a_delete_the_versions_the_holding_and_the_files_go() -> None:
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


def test_files_go_only_after_the_delete_is_on_the_disk() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    alpha.done(e.Remove(4, NAME))
    alpha.now_ms += 1_000
    assert only(alpha.handle(e.Timer("tick")), f.Unlink) == []
    assert only(alpha.settle(), f.Unlink) != []


def test_a_deleted_version_told_again_stays_deleted() -> None:
    """By a node that was away; a tombstone outlives what it deleted."""
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    alpha.done(e.Remove(4, NAME))
    alpha.tick()
    assert only(alpha.told("beta", made), f.Commit) == []


def test_what_is_put_after_a_delete_is_there_again() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    alpha.done(e.Remove(4, NAME))
    again = alpha.accepted(NAME, 5)
    assert alpha.core.ctx.current(NAME) == again


def test_there_is_nothing_to_delete_twice() -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    alpha.done(e.Remove(4, NAME))
    for name in (NAME, "checkpoint/never-was"):
        (answer,) = only(alpha.handle(e.Remove(5, name)), f.Answer)
        assert "there is no artifact" in answer.error


def test_an_ephemeral_host_deletes_only_what_it_wrote_under_its_own_name() -> None:
    alpha = Bench(of=fleet(Host("alpha", address="alpha:7946", ephemeral=True))).boot().connect("beta")
    alpha.accepted(NAME, 5)
    alpha.accepted("game/alpha/games/x.db", 6)
    (refused,) = only(alpha.handle(e.Remove(4, NAME)), f.Answer)
    assert "persistent host" in refused.error
    assert only(alpha.done(e.Remove(5, "game/alpha/games/x.db")), f.Answer)[0].error == ""


def test_nothing_is_deleted_by_absence() -> None:
    """A user removes the file: the holding is withdrawn, the artifact stays."""
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    for peer in ("beta", "gamma"):
        alpha.receipt(peer, made)
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it was deleted")) + alpha.done(e.Withdrawn(private(5), "gone too"))
    assert [r.state for commit in only(out, f.Commit) for r in commit.batch.rows.records] == []
    assert alpha.catalog.versions(NAME) == (made,)
    assert not alpha.core.ctx.holds(digest(5))


# --- losses ---


def test_a_file_that_changes_withdraws_its_holding_once_that_is_written() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    out = alpha.handle(e.Withdrawn(place(PATH, 5), "it changed"))
    (commit,) = out
    assert isinstance(commit, f.Commit)
    assert commit.batch.forget_places == (PATH,)
    assert [(h.digest, h.present) for h in commit.batch.rows.holdings] == [(digest(5), False)]
    assert sent(alpha.settle(), m.RowsMessage) == [
        (peer, m.RowsMessage(commit.batch.rows)) for peer in ("beta", "gamma")
    ]


def test_a_file_at_risk_that_a_mate_moved_aside_is_not_lost() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    out = alpha.done(e.Withdrawn(place(PATH, 5), "a mate has changed it", aside=private(5)))
    assert only(out, f.Report) == []
    assert list(alpha.core.backlog.open) == [made.key]
    assert alpha.core.ctx.places(digest(5)) == [private(5)]
    assert alpha.core.ctx.holds(digest(5))


def test_a_file_that_another_with_its_bytes_has_replaced_goes_on_counting() -> None:
    """A restored backup, say: only the stat is another."""
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    now = replace(place(PATH, 5), inode=77)
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it was restored", aside=now))
    assert [(commit.batch.rows, commit.batch.places) for commit in only(out, f.Commit)] == [(Rows(), (now,))]
    assert alpha.catalog.place(PATH) == now
    assert alpha.core.ctx.holds(digest(5))


def test_bytes_that_were_recognised_do_not_come_back_where_others_were_accepted_meanwhile() -> None:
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


def test_a_holding_stays_while_another_file_with_the_bytes_is_on_its_way_to_the_disk() -> None:
    """A user moves a watched file: the put of the new path and the loss of the old one come together."""
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    alpha.handle(alpha.put("checkpoint/checkpoints/moved", 5, source=f.Inline(b"x")))
    alpha.handle(e.Withdrawn(place(PATH, 5), "it was moved"))
    alpha.settle()
    assert alpha.core.ctx.holds(digest(5))
    assert alpha.catalog.places(digest(5)) == (place("checkpoints/moved", 5),)


def test_two_files_with_the_same_bytes_that_vanish_together_withdraw_their_holding() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5), place("copy", 5)])
    alpha.handle(e.Withdrawn(place(PATH, 5), "it was deleted"))
    alpha.handle(e.Withdrawn(place("copy", 5), "it was deleted"))
    alpha.settle()
    assert alpha.catalog.places(digest(5)) == ()
    assert not alpha.core.ctx.holds(digest(5))


def test_a_file_overwritten_while_its_copy_vanishes_withdraws_the_holding_of_both() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5), place("copy", 5)])
    alpha.handle(e.Withdrawn(place("copy", 5), "it was deleted"))
    alpha.done(alpha.put(NAME, 6))
    assert not alpha.core.ctx.holds(digest(5))


def test_a_loss_told_late_does_not_forget_what_lies_at_the_path_by_now() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    alpha.handle(alpha.put(NAME, 6))
    alpha.handle(e.Withdrawn(place(PATH, 5), "it changed"))
    alpha.settle()
    assert alpha.catalog.place(PATH) == place(PATH, 6)


def test_a_loss_that_cannot_be_written_is_forgotten_and_the_place_is_known_again() -> None:
    alpha = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    alpha.handle(e.Withdrawn(place(PATH, 5), "it was deleted"))
    alpha.fail()
    assert alpha.core.ctx.places(digest(5)) == [place(PATH, 5)]


def test_a_put_of_bytes_of_which_only_our_statement_is_left_is_written_to_the_log() -> None:
    """The statement says that we hold them; no file and no log entry of ours has them, so these are the only bytes."""
    alpha = ready().has(record(NAME, 5), holding("alpha", 5))
    out = alpha.done(alpha.put(NAME, 5, request=1, watched=False, source=f.Inline(b"x")))
    assert [log.entry.source for log in only(out, f.Log)] == [f.Inline(b"x")]
    assert [answer.error for answer in only(out, f.Answer)] == [""]


def test_a_log_entry_of_another_name_does_not_answer_for_the_same_bytes() -> None:
    """It goes when that name is deleted. Found by `deletes --seed 3258`."""
    alpha = ready().has(record(NAME, 5, origin="beta"))
    alpha.accepted("checkpoint/checkpoints/other", 5, watched=False, source=f.Inline(b"x"))
    out = alpha.done(alpha.put(NAME, 5, request=1, watched=False, source=f.Inline(b"x")))
    assert [log.entry.record.name for log in only(out, f.Log)] == [NAME]


def test_what_changed_before_it_was_sent_is_reported_as_lost_by_name() -> None:
    """Accepted by reference: there never was another copy."""
    alpha = Bench().boot()
    made = alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it changed"))
    (lost,) = [report for report in only(out, f.Report) if report.event == "lost"]
    assert lost.level == "error"
    assert NAME in lost.message
    assert f.Release((made,)) in out
    assert alpha.core.backlog.open == {}


def test_what_stands_in_the_log_is_not_lost_with_its_file() -> None:
    alpha = Bench().boot()
    made = alpha.accepted(NAME, 5, source=f.Inline(b"x"))
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it changed"))
    assert only(out, f.Release) == []
    assert [report.event for report in only(out, f.Report)] == []
    assert list(alpha.core.backlog.open) == [made.key]


@pytest.mark.parametrize("lives", [1, 2])
def test_what_stands_in_a_private_file_is_not_given_up_when_that_is_missing(lives: int) -> None:
    """A store that is away for a moment shows no file at all: the log must still answer for what it accepted."""
    alpha = Bench().boot()
    made = alpha.accepted(NAME, 5)
    if lives == 2:
        entries = [log.entry for log in only(alpha.effects, f.Log)]
        alpha = Bench(boot=2).has(made, places=[place(PATH, 5), private(5)]).boot(pending=entries)
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it is gone")) + alpha.done(e.Withdrawn(private(5), "it is gone"))
    assert only(out, f.Release) == []
    assert [report.event for report in only(out, f.Report)] == []
    assert list(alpha.core.backlog.open) == [made.key]


def test_a_loss_that_was_written_down_just_before_a_crash_is_reported_by_the_next_start() -> None:
    """Nobody can be sent it, however often it is offered. Found by `swarm --seed 2103`."""
    source = f.Referenced(place(PATH, 5))
    made = Bench().boot().accepted(NAME, 5, source=source)
    alpha = Bench(boot=2).has(made)
    out = alpha.done(e.Boot((f.Entry(made, source),), 0))
    assert [report.event for report in only(out, f.Report) if report.level == "error"] == ["lost"]
    assert f.Release((made,)) in out
    assert alpha.core.backlog.open == {}


@pytest.mark.parametrize("peers", ["there", "said goodbye", "had it before"])
def test_an_entry_whose_release_a_power_cut_has_swallowed_is_no_loss(peers: str) -> None:
    """Releases are not synced. What was committed after one stands: its user has removed the file, as he might."""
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


def test_what_a_node_that_is_gone_once_had_of_the_same_bytes_hides_no_loss() -> None:
    alpha = Bench().has(member("beta", presence=Presence.LEFT), holding("beta", 5, seq=1)).boot()
    alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it changed"))
    assert [report.event for report in only(out, f.Report)] == ["lost"]


@pytest.mark.parametrize("excluded", [False, True])
def test_a_referenced_file_that_is_saved_anew_before_it_was_sent_is_a_loss(excluded: bool) -> None:
    """An excluded node has no holding to withdraw, and offered it for ever. Found by `swarm --seed 1400187`."""
    alpha = ready(of=fleet(Host("alpha", address="alpha:7946", excluded=excluded)))
    made = alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    out = alpha.done(alpha.put(NAME, 6))
    assert [report.event for report in only(out, f.Report) if report.level == "error"] == ["lost"]
    assert f.Release((made,)) in out
    assert made.key not in alpha.core.backlog.open


def test_what_one_other_node_has_is_not_lost() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5, source=f.Referenced(place(PATH, 5)))
    alpha.receipt("beta", made)
    out = alpha.done(e.Withdrawn(place(PATH, 5), "it changed"))
    assert [report.event for report in only(out, f.Report)] == []
