"""When a new instance of a connected peer appears, the connected instance is probed before it is admitted."""

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.fleet import Host
from protocol.swim.claims import Ping, first_incarnation
from protocol.swim.rings import Rings
from protocol.values import Batch
from tests.support.core.cores import Bench, fleet, member, only, rows_of


def newcomer(boot: int = 2) -> e.Challenged:
    """Return the event for a hello from another instance of gamma."""
    return e.Challenged("gamma", first_incarnation(boot), boot)


def verdicts(alpha: Bench) -> list[f.Admit]:
    return list(dict.fromkeys(only(alpha.effects, f.Admit)))


def test_a_new_instance_is_rejected_if_the_old_one_answers() -> None:
    alpha = Bench().boot()
    alpha.connect("gamma")
    alpha.handle(newcomer())
    (verdict,) = verdicts(alpha)
    assert (verdict.peer, verdict.instance) == ("gamma", 2)
    assert "another machine runs as gamma" in verdict.refusal


def test_a_new_instance_is_admitted_if_the_old_one_is_silent() -> None:
    alpha = Bench().boot()
    alpha.connect("gamma")
    alpha.gone["gamma"] = None
    alpha.handle(newcomer())
    assert verdicts(alpha) == []
    assert any(isinstance(message, Ping) for message in alpha.heard)
    for _ in range(3):
        alpha.tick()
    assert verdicts(alpha) == [f.Admit("gamma", 2)]


def test_a_new_instance_is_admitted_at_once_if_the_old_session_has_closed() -> None:
    alpha = Bench().boot()
    alpha.handle(newcomer())
    assert verdicts(alpha) == [f.Admit("gamma", 2)]


def test_a_start_builds_the_rings_once_however_many_have_joined_before(monkeypatch: pytest.MonkeyPatch) -> None:
    alpha, sizes, build = Bench(), [], Rings.build
    alpha.catalog.apply([Batch(rows_of(*(member(f"spot-{number}") for number in range(200))))])
    monkeypatch.setattr(Rings, "build", lambda places: sizes.append(len(places)) or build(places))
    alpha.boot()
    assert sizes == [206]


@pytest.mark.parametrize("name", ["spot-1", "spot-2", "spot-3"])
def test_an_unlisted_node_has_the_rings_of_its_peers_from_its_first_start(name: str) -> None:
    listed = fleet(*(Host(node, provider="lambda") for node in ("alpha", "beta", "gamma")))
    spot = Bench(name, listed).boot()
    alpha = Bench("alpha", listed).boot().connect(name)
    assert spot.core.members.swim.state.rings.b.order == alpha.core.members.swim.state.rings.b.order
