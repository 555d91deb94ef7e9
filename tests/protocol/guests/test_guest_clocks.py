"""A guest with a fast clock is rejected while its timestamps could outrank those of other writers."""

from dataclasses import replace

import pytest

from node.peers.sessions.session import REASON_BYTES_MAX
from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.clock import COUNTER_BITS, HLC_MAX, stamp_ms
from protocol.guests import clocks
from protocol.guests.gateway import REJECTED_MS
from protocol.scope import QUOTA_BYTES_MAX, GuestScope
from protocol.values import Rows
from tests.support.core.cores import Bench, hello, only, record
from tests.support.core.guests import SCOPE, scanned, verdict

PLAYER = GuestScope(("model/*",), ("game/*",), QUOTA_BYTES_MAX, "aa")
HOUR_MS = 3_600_000


def ahead(alpha, hours):
    return (alpha.now_ms + hours * HOUR_MS) << COUNTER_BITS


def is_admitted(alpha, scope, seq, wall_ms=0):
    greeting = hello("gpu", (0, 0), address="")
    greeting = replace(greeting, member=replace(greeting.member, seq=seq))
    return not only(scanned(alpha, alpha.done(e.GuestUp("gpu", greeting, scope, wall_ms))), f.Hangup)


def game(hlc):
    return replace(record("game/gpu/games/1.db", 1, "gpu"), hlc=hlc)


def test_a_player_has_the_same_limit_because_members_write_above_its_timestamps():
    alpha = Bench().boot()
    assert is_admitted(alpha, PLAYER, ahead(alpha, 1))
    assert "in the future" in verdict(alpha, game(ahead(alpha, 2)))
    assert verdict(alpha, game(ahead(alpha, 1))) == ""


def test_a_row_beyond_the_limit_gets_the_members_time_once():
    alpha = Bench().boot()
    seq = ahead(alpha, 48)
    assert is_admitted(alpha, PLAYER, ahead(alpha, 0))
    for stated, is_new in ((seq, True), (seq, False), (seq + 1, True)):  # the guest repeats its own version
        row = alpha.core.members.guests["gpu"]
        alpha.now_ms += 2_000
        alpha.done(e.Received("gpu", m.RowsMessage(Rows(members=(replace(row, seq=stated),)))))
        assert (alpha.core.members.guests["gpu"].seq > row.seq) is is_new
    assert stamp_ms(alpha.core.members.guests["gpu"].seq) <= alpha.now_ms


@pytest.mark.parametrize("scope", [SCOPE, PLAYER])
def test_a_rejection_is_listed_until_the_guest_is_admitted(scope):
    alpha = Bench().boot()
    seq = ahead(alpha, 2)
    assert not is_admitted(alpha, scope, seq)
    assert "correct the clock" in alpha.core.guests.rejected["gpu"].why
    alpha.now_ms += HOUR_MS
    assert is_admitted(alpha, scope, seq)
    assert not alpha.core.guests.rejected


def test_the_rejection_of_a_guest_that_stops_dialling_is_forgotten():
    alpha = Bench().boot()
    assert not is_admitted(alpha, SCOPE, ahead(alpha, 2))
    alpha.core.ctx.now_ms += REJECTED_MS + 1
    alpha.core.guests.tick()
    assert not alpha.core.guests.rejected


def test_a_member_whose_clock_has_stepped_forward_judges_by_the_new_time():
    alpha = Bench().boot()
    seq = ahead(alpha, 8)
    assert is_admitted(alpha, SCOPE, seq, wall_ms=stamp_ms(seq))
    assert verdict(alpha, replace(record("file/run7/1", 1, "gpu"), hlc=seq)) == ""


def test_the_reason_fits_a_close_frame():
    why = clocks.session_refusal(stamp_ms(HLC_MAX))
    assert len(why) <= REASON_BYTES_MAX
