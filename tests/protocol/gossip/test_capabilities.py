"""The features that a node announces to 0.8.0, and the members that run an earlier release."""

from dataclasses import replace

import pytest

from protocol.gossip.capabilities import declaration, declared, folders_name, is_too_old, older_name
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.swim.claims import Claim, Claims, Standing, first_incarnation
from protocol.values import Record, text_in
from tests.support.core.cores import NOW, Bench, member, record, store_of

OF_0_8_0 = "batches forgetting groups guests replicas rewrites streams subscriptions"
OF_0_7_0 = "batches forgetting guests replicas streams subscriptions"


def features_record(node: str, features: str, origin: str = "", at_ms: int = NOW) -> Record:
    return record(folders_name(node), 0, origin or node, at_ms, meta=(("features", features),))


def recorded_features(alpha: Bench) -> str:
    current = alpha.core.ctx.current(folders_name("alpha"))
    return text_in(current.meta, "features") if current else ""


def hears_of_gamma(*rows: Record) -> Bench:
    """Return a node that has no session with gamma, which beta reports as alive."""
    alpha = Bench().boot().connect("beta")
    alpha.told("beta", member("gamma"))
    alpha.hears("beta", Claims((Claim("gamma", Standing.ALIVE, first_incarnation(1), 1),)))
    assert alpha.core.members.is_alive("gamma")
    alpha.told("beta", *rows)
    return alpha


def test_a_node_announces_what_0_8_0_looks_for() -> None:
    alpha = Bench().boot()
    hello = alpha.core.hello()
    assert (hello.folders, hello.tables, hello.features) == (True, True, OF_0_8_0)
    event = declaration(alpha.core.ctx)
    assert (event.name, event.meta) == ("spore/folders/alpha", (("features", OF_0_8_0),))
    alpha.done(event)
    assert declaration(alpha.core.ctx) is None


def test_a_start_replaces_the_record_of_an_earlier_release() -> None:
    alpha = Bench().has(features_record("alpha", OF_0_7_0)).boot()
    assert declaration(alpha.core.ctx) == declared("alpha", tuple(OF_0_8_0.split()))


@pytest.mark.parametrize("origin", ["alpha", "beta"])
def test_a_stale_record_that_arrives_after_the_start_is_corrected(origin: str) -> None:
    alpha = Bench().boot().connect("beta")
    alpha.done(declaration(alpha.core.ctx))
    alpha.told("beta", features_record("alpha", OF_0_7_0, origin, NOW + 5_000))
    assert recorded_features(alpha) == OF_0_8_0


def test_a_node_that_is_marked_as_older_declares_its_features() -> None:
    alpha = Bench().boot().connect("beta")
    alpha.told("beta", record(older_name("alpha"), 0, "beta"))
    assert recorded_features(alpha) == OF_0_8_0


def test_only_releases_before_0_8_0_are_too_old() -> None:
    stated = ["", OF_0_7_0, OF_0_8_0, f"{OF_0_8_0} later"]
    assert list(map(is_too_old, stated)) == [True, True, False, False]


@pytest.mark.parametrize(
    "evidence",
    [
        features_record("gamma", OF_0_7_0),
        replace(features_record("gamma", ""), meta=()),
        record(older_name("gamma"), 0, "beta"),
    ],
    ids=["0.7.0", "0.2.0", "0.1.0"],
)
def test_a_refused_member_is_no_holder_until_its_upgrade_although_0_8_0_reports_it_alive(evidence: Record) -> None:
    alpha = hears_of_gamma(evidence)
    members = alpha.core.members
    assert not members.is_alive("gamma")
    assert "gamma" not in [candidate.node for candidate in members.candidates(alpha.store)]
    alpha.tick(REPAIR_GRACE_MS)
    assert not members.counts("gamma", store_of("gamma"))

    alpha.told("beta", features_record("gamma", OF_0_8_0, at_ms=alpha.now_ms))
    assert members.is_alive("gamma")


def test_a_session_outweighs_a_stale_record() -> None:
    alpha = hears_of_gamma(features_record("gamma", OF_0_7_0)).connect("gamma")
    assert alpha.core.members.is_alive("gamma")
