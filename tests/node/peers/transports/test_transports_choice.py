"""The choice and order of transports for an artifact, and the reasons given."""

import pytest

from node.peers.transports.selection import ARIA2_BYTES_MIN, Route, Situation, Source, routes

pytestmark = [pytest.mark.main, pytest.mark.system]

SMALL, LARGE = 1_000, ARIA2_BYTES_MIN + 1
SHUT = "b is not tried over p2p_http for 9 s after repeated failures: no route to host"


def order(situation: Situation) -> list[tuple[str, tuple[str, ...]]]:
    return [(route.transport, route.nodes) for route in routes(situation)]


def test_reachable_ports_use_the_bulk_protocol_with_near_nodes_first() -> None:
    sources = (Source("b"), Source("c", near=True), Source("d"))
    assert order(Situation(SMALL, sources)) == [("p2p_http", ("c", "b", "d"))]


def test_a_large_artifact_on_several_reachable_nodes_uses_aria2_first() -> None:
    sources = (Source("b"), Source("c"))
    assert order(Situation(LARGE, sources)) == [("aria2", ("b", "c")), ("p2p_http", ("b", "c"))]
    assert order(Situation(LARGE, sources, is_folder=True)) == [("p2p_http", ("b", "c")), ("aria2", ("b", "c"))]
    assert order(Situation(LARGE - 1, sources)) == [("p2p_http", ("b", "c"))]
    assert order(Situation(LARGE, sources[:1])) == [("p2p_http", ("b",))]
    assert order(Situation(LARGE, sources, missing={"aria2": "aria2c not installed"})) == [("p2p_http", ("b", "c"))]


def test_ssh_is_tried_before_a_relay() -> None:
    sources = (Source("b", port=SHUT, ssh=""),)
    assert order(Situation(SMALL, sources, relays=("c", "d"))) == [
        ("rsync", ("b",)),
        ("relay", ("c", "d")),
        ("p2p_http", ("b",)),
    ]
    assert [route.why for route in routes(Situation(SMALL, sources, relays=("c",)))] == [
        f"b is reachable by SSH ({SHUT})",
        "c may reach b",
        SHUT,
    ]


def test_a_reachable_node_is_tried_before_an_ssh_only_node() -> None:
    sources = (Source("b", port=SHUT, ssh=""), Source("c"))
    assert order(Situation(SMALL, sources)) == [("p2p_http", ("c",)), ("rsync", ("b",)), ("p2p_http", ("b",))]


def test_at_most_three_relays_are_tried_and_never_the_holder() -> None:
    relays = ("b", "c", "d", "e", "f")
    assert order(Situation(SMALL, (Source("b", port="no address is known for b"),), relays))[0] == (
        "relay",
        ("c", "d", "e"),
    )
    assert order(Situation(SMALL, (Source("b", port=SHUT),), ("b",))) == [("p2p_http", ("b",))]


@pytest.mark.parametrize("missing", ["rsync", "relay", "aria2"])
def test_unusable_transports_are_skipped(missing: str) -> None:
    sources = (Source("b", ssh=""), Source("c", ssh=""))
    found = routes(Situation(LARGE, sources, ("d",), {missing: "not installed"}))
    assert missing not in {route.transport for route in found}
    assert len({route.transport for route in found}) == 3


def test_the_last_route_explains_why_the_port_is_unreachable() -> None:
    assert routes(Situation(SMALL, (Source("b", port=SHUT),))) == (Route("p2p_http", ("b",), SHUT),)
    assert routes(Situation(SMALL, ())) == ()
