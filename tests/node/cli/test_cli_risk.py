"""The description of potential data loss in `spore risk`."""

import pytest

from node.base.render.advice import about_down_nodes
from node.cli.views.artifacts import loss

SURVIVAL = {
    "lost_artifacts": 0,
    "lost_bytes": 0,
    "lost_kinds": [],
    "notice_seconds": 8.0,
    "savable_artifacts": 0,
    "savable_bytes": 0,
}


@pytest.mark.parametrize(
    ("facts", "message"),
    [
        ({}, "0 artifacts, 0 B; a notice of 8 s could save 0 artifacts, 0 B"),
        (
            {"lost_artifacts": 2, "lost_bytes": 3 << 20, "lost_kinds": ["game-db", "np\x1bz"]},
            "2 artifacts, 3.0 MiB (game-db, np?z); a notice of 8 s could save 0 artifacts, 0 B",
        ),
    ],
)
def test_the_loss_description_names_the_affected_kinds(facts, message):
    status = {"survival": SURVIVAL | facts, "only_copy": "", "lag_seconds": {}, "databases": {}}
    assert loss(status) == message


@pytest.mark.parametrize("nodes", [["home"], ["home", "office"]])
@pytest.mark.parametrize("is_rental", [False, True])
def test_a_rental_is_not_advised_to_remove_the_nodes_that_it_cannot_reach(nodes, is_rental):
    advice = about_down_nodes(nodes, is_rental)
    assert ", ".join(nodes) in advice
    assert ("spore remove" in advice) != is_rental
