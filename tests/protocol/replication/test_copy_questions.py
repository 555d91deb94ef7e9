"""A holder confirms a copy only once it has committed the records for which the asking node needs that copy."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.catalog import SHARERS_MAX
from protocol.composites import INHERITED_MARK, Position, Retirement, part_name, retirement_name
from protocol.replication.copy_questions import LOST_MS, UNCHECKED
from protocol.shutdown.audits import AUDIT
from protocol.values import NO_DIGEST, Rows, State
from tests.support.core.cores import NOW, Bench, digest, holding, only, private, record, sent
from tests.support.core.eviction import FULL, swept, unlinked
from tests.support.known_faults import known_fault

STREAM = "file/games.db"
SOURCE = record(part_name(STREAM, Position("a" * 16, 0)), 1, "gamma", NOW - 2)
INHERITED = record(part_name(STREAM, Position("b" * 16, 0)), 1, "gamma", NOW - 1, meta=(INHERITED_MARK,))
RETIREMENT = replace(
    record(retirement_name(STREAM, "a" * 16), 0, "gamma", meta=Retirement(below=1).meta()),
    digest=NO_DIGEST,
    blake3=NO_DIGEST,
    size=0,
)
# A holder defers the rows of games.
OLD_NAME = record("game/gamma/a.npz", 1, "gamma", NOW - 2)
NEW_NAME = record("game/gamma/b.npz", 1, "gamma", NOW - 2)
TOMBSTONE = replace(record(OLD_NAME.name, 0, "gamma", state=State.DELETED), digest=NO_DIGEST, blake3=NO_DIGEST, size=0)
HISTORIES = {"inherited": (SOURCE, INHERITED, RETIREMENT), "renamed": (OLD_NAME, NEW_NAME, TOMBSTONE)}
NODES = ("alpha", "beta", "gamma", "delta")


def holder(node, *records):
    holdings = [holding(each, 1) for each in ("alpha", "beta", "delta")]
    bench = Bench(node).has(*records, *holdings, places=[private(1)]).boot()
    return bench.connect(*(other for other in NODES if other != node))


def exchange(alpha, beta, effects):
    """Deliver alpha's messages and beta's answers until none is left. Return all of alpha's effects."""
    waiting = list(effects)
    seen = []
    while waiting:
        seen += waiting
        out = []
        for peer, message in sent(waiting, m.Confirm | m.RowsMessage):
            if peer == "beta":
                out += beta.hears("alpha", message)
        out += beta.settle()
        for check in only(out, f.CheckHeld):
            out += beta.done(e.HeldChecked(check.peer, check.asked, check.stays, check.audit))
        waiting = [each for _, answer in sent(out, m.Confirmed) for each in alpha.done(e.Received("beta", answer))]
    return seen


def audit(alpha, _=None, **question):
    return alpha.done(e.Audit(7, NOW + 20_000, **question)) + alpha.done(e.Timer(AUDIT))


def audit_of_run(alpha, _):
    return audit(alpha, represented=(digest(1),), only_represented=True)


def wait(alpha, needed):
    return alpha.done(e.CheckHolders(7, (needed,), copies=2, domains=0, deadline_ms=0))


def eviction(alpha, _):
    return swept(alpha, FULL)


def deleted_after(bench, ending):
    return unlinked(bench.told("gamma", ending) + bench.tick() + bench.tick(30_000))


@pytest.mark.parametrize("history", HISTORIES)
def test_a_holder_that_nobody_has_asked_deletes_its_copy_with_the_only_record_that_it_knew(history):
    old, _, ending = HISTORIES[history]
    assert deleted_after(holder("beta", old), ending) == [private(1).path]


@pytest.mark.parametrize("ask", [audit, audit_of_run, wait, eviction])
@pytest.mark.parametrize("knows_old", [False, True])
@pytest.mark.parametrize("history", HISTORIES)
def test_a_confirmed_copy_outlives_the_only_record_that_its_holder_knew(history, knows_old, ask):
    old, new, ending = HISTORIES[history]
    alpha = holder("alpha", new, *[old] * knows_old)
    beta = holder("beta", old)
    exchange(alpha, beta, ask(alpha, new))
    assert [answer.held for _, answer in sent(beta.effects, m.Confirmed)][-1] == (digest(1),)
    assert beta.catalog.record(new.key) == new
    assert deleted_after(beta, ending) == []


@pytest.mark.parametrize("known", [(INHERITED,), (SOURCE, INHERITED)])
def test_an_audit_sends_no_records_to_a_holder_that_has_the_same(known):
    alpha = holder("alpha", *known)
    effects = exchange(alpha, holder("beta", *known), audit(alpha))
    assert [message for _, message in sent(effects, m.RowsMessage) if message.rows.records] == []
    assert len(sent(effects, m.Confirm)) == 1
    assert only(effects, f.Answer)[0].durable


def test_an_audit_is_safe_without_a_pause_after_it_has_sent_the_missing_record():
    alpha = holder("alpha", INHERITED)
    effects = exchange(alpha, holder("beta", SOURCE), audit(alpha))
    assert [peer for peer, _ in sent(effects, m.Confirm)] == ["beta", "beta"]
    assert only(effects, f.Answer)[0].durable


def test_a_stopping_holder_asks_for_no_record():
    """All nodes may get a notice together, and then need their uplinks for data."""
    alpha = holder("alpha", INHERITED)
    beta = holder("beta", SOURCE)
    beta.core.inbound.stopping = True
    exchange(alpha, beta, audit(alpha))
    assert {(answer.held, answer.differing) for _, answer in sent(beta.effects, m.Confirmed)} == {((), ())}


def test_content_with_too_many_records_for_one_lookup_is_confirmed():
    names = [record(f"model/{number}.pt", 1, "gamma") for number in range(SHARERS_MAX + 1)]
    alpha = holder("alpha", names[0])
    assert only(exchange(alpha, holder("beta", *names), audit(alpha)), f.Answer)[0].durable


@pytest.mark.parametrize("number", [0, 7], ids=["eviction", "audit"])
@pytest.mark.parametrize("history", HISTORIES)
def test_a_holder_checks_its_files_only_after_the_commit(history, number):
    old, new, _ = HISTORIES[history]
    beta = holder("beta", old)
    beta.hears("alpha", m.RowsMessage(Rows((new,))))
    assert only(beta.hears("alpha", m.Confirm((digest(1),), number)), f.CheckHeld) == []
    assert [check.stays for check in only(beta.settle(), f.CheckHeld)] == [(digest(1),)]


@pytest.mark.parametrize("number", [0, 7], ids=["eviction", "audit"])
@pytest.mark.parametrize("failing", ["both commits", "the record's commit"])
def test_a_holder_that_cannot_commit_the_record_confirms_nothing(failing, number):
    beta = holder("beta", SOURCE)
    (commit,) = only(beta.hears("alpha", m.RowsMessage(Rows((INHERITED,)))), f.Commit)
    (barrier,) = only(beta.hears("alpha", m.Confirm((digest(1),), number)), f.Commit)
    if failing == "both commits":
        out = beta.fail()
    else:
        out = beta.handle(e.DurableFailed(commit.seq, commit.seq, "no space left on device"))
        out += beta.handle(e.Durable(barrier.seq))
    assert only(out, f.CheckHeld) == []
    assert sent(out, m.Confirmed) == [("alpha", m.Confirmed((digest(1),), (), audit=number))]


@pytest.mark.parametrize("number", [0, 7], ids=["eviction", "audit"])
def test_a_holder_confirms_nothing_if_the_commit_has_failed_before_the_question(number):
    beta = holder("beta", SOURCE)
    beta.hears("alpha", m.RowsMessage(Rows((INHERITED,))))
    beta.fail()
    out = beta.hears("alpha", m.Confirm((digest(1),), number))
    assert only(out, f.CheckHeld) == []
    assert sent(out, m.Confirmed) == [("alpha", m.Confirmed((digest(1),), (), audit=number))]


def test_a_holder_stops_relying_on_an_ending_node_before_its_commit():
    beta = holder("beta", SOURCE)
    beta.hears("alpha", m.RowsMessage(Rows((INHERITED,))))
    beta.hears("alpha", m.Confirm((digest(1),), 7, ending=("alpha",)))
    assert beta.core.members.was_audited("alpha")


@pytest.mark.parametrize(
    ("question", "delay_ms", "is_confirmed"),
    [
        ("eviction", 1, False),
        ("repeated audit", 1, False),
        ("audit", 1, True),
        ("eviction", LOST_MS + 1, True),
    ],
)
def test_a_holder_doubts_the_records_of_a_question_that_follows_a_failed_commit(question, delay_ms, is_confirmed):
    beta = holder("beta", SOURCE)
    beta.hears("alpha", m.RowsMessage(Rows((INHERITED,))))
    beta.fail()
    beta.told("gamma", record("model/other.pt", 2, "gamma"))
    beta.tick(delay_ms)
    assert beta.catalog.record(INHERITED.key) is None
    checksum = beta.catalog.checksums_of([digest(1)])[digest(1)]
    questions = {
        "eviction": m.Confirm((digest(1),)),
        "repeated audit": m.Confirm((digest(1),), 7, checksums=(UNCHECKED,)),
        "audit": m.Confirm((digest(1),), 7, checksums=(checksum,)),
    }
    out = beta.hears("alpha", questions[question])
    assert [check.stays for check in only(out, f.CheckHeld)] == [(digest(1),)] * is_confirmed
    assert [answer.held for _, answer in sent(out, m.Confirmed)] == [()] * (not is_confirmed)


@pytest.mark.parametrize("ask", [audit, eviction])
@pytest.mark.parametrize("lost", [INHERITED, record("model/other.pt", 2, "gamma")], ids=["sent again", "unrelated"])
def test_a_failed_commit_delays_no_confirmation_once_the_holder_has_the_records(lost, ask):
    alpha = holder("alpha", INHERITED)
    beta = holder("beta", SOURCE)
    beta.hears("alpha", m.RowsMessage(Rows((lost,))))
    beta.fail()
    beta.told("gamma", record("model/third.pt", 3, "gamma"))
    exchange(alpha, beta, ask(alpha, INHERITED))
    assert [answer.held for _, answer in sent(beta.effects, m.Confirmed)][-1] == (digest(1),)


def test_a_lost_record_that_has_become_obsolete_delays_no_confirmation():
    beta = holder("beta", INHERITED)
    beta.hears("alpha", m.RowsMessage(Rows((SOURCE,))))
    beta.fail()
    beta.told("gamma", RETIREMENT)
    assert list(beta.core.ctx.lost_records) == [SOURCE]
    assert [check.stays for check in only(beta.hears("alpha", m.Confirm((digest(1),))), f.CheckHeld)] == [(digest(1),)]


def test_a_holder_gets_every_name_of_content_with_too_many_records_for_one_lookup():
    names = [record(f"model/{number:03}.pt", 1, "gamma") for number in range(SHARERS_MAX + 1)]
    alpha = holder("alpha", *names)
    beta = holder("beta", *names[:-1])
    exchange(alpha, beta, audit(alpha))
    with known_fault("A confirmed copy disappears"):
        assert beta.catalog.record(names[-1].key) == names[-1]
