"""How the saves of a command that has not read the newest checkpoint rank among the earlier ones."""

import pytest

from protocol.runs.depths import ANY_SERIES, Saved, descent_from, with_depths, with_earlier_ahead
from protocol.steps import newest_of

HOUR_NS = 3600 * 10**9
AT_START = {"version_1/step=800.ckpt": Saved(HOUR_NS, 1), "version_1/last.ckpt": Saved(HOUR_NS + 1, 1)}


@pytest.mark.parametrize(
    ("continued", "steps", "folder"),
    [
        ([], [300], "version_1"),
        ([], [300, 700], "version_1"),
        ([], [300, 900], "version_2"),
        ([ANY_SERIES], [300], "version_2"),
    ],
)
def test_a_last_checkpoint_does_not_outrank_a_higher_step_that_its_command_has_not_read(continued, steps, folder):
    descent = descent_from(AT_START, continued)
    saves = AT_START
    for step in steps:
        for name in (f"step={step}.ckpt", "last.ckpt"):  # the agent may list each in an update of its own
            saved_ns = {path: each.saved_ns for path, each in saves.items()}
            saved_ns[f"version_2/{name}"] = max(saved_ns.values()) + HOUR_NS
            saves = with_earlier_ahead(with_depths(saved_ns, saves, descent), AT_START, descent)
    depths = {path: each.depth for path, each in saves.items()}
    assert newest_of(saved_ns, depths) == f"{folder}/last.ckpt"
