"""A guest uploads each byte once, and its quota follows its retirements and the issuer's changes."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.composites import Retirement, retirement_name
from protocol.fleet import Bandwidth, Host
from protocol.guests import quotas
from protocol.guests.gateway import FORWARDING_MS
from protocol.guests.quotas import set_quota
from protocol.scope import Access, GuestScope, quota_name
from protocol.transfers.forwarding import TRIES_MAX
from protocol.values import NO_DIGEST, OfferItem
from tests.support.core.cores import NAMES, Bench, fleet, holding, member, only, record, sent, takes
from tests.support.core.guests import MB, SCOPE, guest_bench, sized, verdict, visit
from tests.support.core.streams import retirement, their_part


def guest_with(size, of=None):
    """Return a guest that has accepted an artifact, and its record."""
    guest = guest_bench(of).connect("beta", "gamma")
    logged = only(guest.done(replace(guest.put("file/run7/1", 1), size=size)), f.Log)
    return guest, logged[0].entry.record


def pulls(guest):
    return [offer.pull for _, offer in sent(guest.effects, m.Offer)]


def test_a_guest_uploads_to_one_holder_and_then_asks_the_other_to_download():
    guest, made = guest_with(8 * MB)
    ((first, _),) = sent(guest.effects, m.Offer)
    guest.receipt(first, made)
    assert pulls(guest) == [False, True]


@pytest.mark.parametrize("has_failed", [True, False])
def test_a_guest_uploads_again_if_the_other_holder_cannot_download(has_failed):
    guest, made = guest_with(8 * MB)
    guest.receipt(sent(guest.effects, m.Offer)[0][0], made)
    for _ in range(1 if has_failed else TRIES_MAX):
        peer, offer = sent(guest.effects, m.Offer)[-1]
        assert offer.pull
        failure = m.Receipt(offer.transfer, (), ((made.digest, "no source could deliver it"),))
        guest.hears(peer, failure if has_failed else m.Take(offer.transfer, (m.BUSY,), ((),)))
        guest.tick(10_000)
    assert not pulls(guest)[-1]


def test_a_guest_uploads_twice_if_the_holders_limit_would_take_far_longer():
    holders = [Host(name, f"{name}:7946", bandwidth_limit=Bandwidth(MB)) for name in NAMES]
    assert pulls(guest_with(8 * MB, fleet(*holders))[0]) == [False]
    assert pulls(guest_with(800 * MB, fleet(*holders))[0]) == [False, False]


def test_a_member_downloads_only_content_that_the_guest_has_uploaded_and_confirms_that_it_does():
    alpha, theirs = Bench().boot().connect("beta"), sized(1, "gpu1", 8 * MB)
    visit(alpha, "gpu1")
    alpha.told("beta", replace(record("file/secret", 1), size=theirs.size), holding("beta", 1))
    offer = m.Offer(7, (OfferItem(theirs),), pull=True)
    answered = alpha.hears("gpu1", offer)
    assert (takes(answered)[0].refused, only(answered, f.Reserve)) == ((m.BUSY,), [])
    alpha.told("beta", theirs)
    (reserve,) = only(alpha.done(e.Received("gpu1", offer)), f.Reserve)
    started = alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("",)))
    assert {pull.source for pull in only(started, f.Pull)} == {"beta"}
    assert takes(started) == takes(alpha.tick(FORWARDING_MS)) == [m.Take(7, (m.FETCHING,), ((),))]


def test_an_issuer_raises_the_quota_of_a_running_guest_and_the_guest_cannot():
    alpha, large = Bench().boot().connect("beta"), sized(1, "gpu1", 20 * MB)
    visit(alpha, "gpu1")
    forged = replace(record(quota_name("aa"), 0, "gpu1", meta=(("bytes", 99 * MB),)), digest=NO_DIGEST, size=0)
    alpha.told("gpu1", forged)
    assert "spore token update aa --quota" in verdict(alpha, large)
    alpha.done(set_quota("bb", 30 * MB))
    assert "quota" in verdict(alpha, large)
    alpha.done(set_quota("aa", 30 * MB))
    assert verdict(alpha, large) == ""


def test_a_guest_reads_only_its_own_quota_and_may_report_the_attempts_of_its_run():
    access = Access("gpu1", GuestScope((), ("watch/run7",), token_id="aa"), fleet())
    assert [access.may_read(quota_name(token)) for token in ("aa", "bb")] == [True, False]
    assert [access.may_write(f"spore/runs/watch/{run}/attempt-3") for run in ("run7", "run8")] == [True, False]


def test_a_guest_far_above_its_quota_may_still_prune_but_not_without_bounds(monkeypatch):
    monkeypatch.setattr(quotas, "SPARE_BYTES", 2 * quotas.RECORD_BYTES_MIN)
    alpha = Bench().boot().connect("beta")
    alpha.told("beta", member("gpu0", role="guest:aa"), sized(1, "gpu0", 900 * MB))
    visit(alpha, "gpu1", replace(SCOPE, write=("*/run7/*", "watch/*")))
    names = [retirement_name("watch/run7", f"{epoch:016x}") for epoch in range(3)]
    stated = [replace(retirement(Retirement(1), "gpu1"), name=name, digest=NO_DIGEST, size=0) for name in names]
    alpha.told("gpu1", *stated)
    assert [alpha.core.ctx.knows_record(each) for each in stated] == [True, True, False]


def test_a_retired_upload_no_longer_counts():
    alpha = Bench().boot().connect("beta")
    visit(alpha, "gpu1", replace(SCOPE, write=("watch/*",)))
    skipped, newest = (replace(their_part(number, number + 1), origin="gpu1", size=8 * MB) for number in range(2))
    assert verdict(alpha, skipped) == ""
    assert "quota" in verdict(alpha, newest)
    alpha.told("beta", retirement(Retirement(1), author="gpu1"))
    assert verdict(alpha, newest) == ""


def test_a_guest_sends_a_new_record_only_to_the_members_that_get_no_offer_of_it():
    guest = guest_bench().connect("beta", "gamma")
    effects = guest.done(guest.put("file/run7/small", 1))
    offered = {peer for peer, _ in sent(effects, m.Offer)}
    told = {peer for peer, message in sent(effects, m.RowsMessage) if message.rows.records}
    assert offered
    assert not offered & told
