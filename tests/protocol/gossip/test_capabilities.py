"""The features that a node announces to 0.9.0, and the releases that it refuses."""

import pytest

from protocol.gossip.capabilities import declaration, declared, folders_name, is_too_old
from protocol.values import Record, text_in
from tests.support.core.cores import NOW, Bench, record

OF_0_9_0 = "batches forgetting groups guests replicas rewrites streams subscriptions"
OF_0_7_0 = "batches forgetting guests replicas streams subscriptions"


def features_record(node: str, features: str, origin: str = "", at_ms: int = NOW) -> Record:
    return record(folders_name(node), 0, origin or node, at_ms, meta=(("features", features),))


def recorded_features(alpha: Bench) -> str:
    current = alpha.core.ctx.current(folders_name("alpha"))
    return text_in(current.meta, "features") if current else ""


def test_a_node_announces_what_0_9_0_looks_for() -> None:
    alpha = Bench().boot()
    hello = alpha.core.hello()
    assert hello.features == OF_0_9_0
    event = declaration(alpha.core.ctx)
    assert (event.name, event.meta) == ("spore/folders/alpha", (("features", OF_0_9_0),))
    alpha.done(event)
    assert declaration(alpha.core.ctx) is None


def test_a_start_replaces_the_record_of_an_earlier_release() -> None:
    alpha = Bench().has(features_record("alpha", OF_0_7_0)).boot()
    assert declaration(alpha.core.ctx) == declared("alpha", tuple(OF_0_9_0.split()))


@pytest.mark.parametrize("origin", ["alpha", "beta"])
def test_a_stale_record_that_arrives_after_the_start_is_corrected(origin: str) -> None:
    alpha = Bench().boot().connect("beta")
    alpha.done(declaration(alpha.core.ctx))
    alpha.told("beta", features_record("alpha", OF_0_7_0, origin, NOW + 5_000))
    assert recorded_features(alpha) == OF_0_9_0


@pytest.mark.parametrize("features", ["", OF_0_7_0])
def test_an_agent_without_the_required_feature_is_too_old(features: str) -> None:
    assert is_too_old(features)


def test_the_name_of_the_release_tells_0_8_0_from_later_ones() -> None:
    names = ["0.8.0", "0.8.0-1a2b3c", "0.9.0", "0.10.0", "0.80.0", "1.0.8.0", "spot-a1B2c3", ""]
    assert [name for name in names if is_too_old(OF_0_9_0, name)] == ["0.8.0", "0.8.0-1a2b3c"]
    assert not is_too_old(f"{OF_0_9_0} later")
