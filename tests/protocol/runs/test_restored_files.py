"""Checks every combination of a restored, a wanted and a stored state."""

from itertools import product

import pytest

from protocol.runs.restored_files import RestoredState, may_delete, may_delete_saves

STEPS = ("", "step-9", "step-10")
STATES = [RestoredState(*each) for each in product("ab", "xy", (1, 2), STEPS, (0, 9))]


@pytest.mark.costly
def test_files_are_deleted_exactly_if_one_stored_state_has_all_their_progress() -> None:
    def has_progress(state: RestoredState, restored: RestoredState) -> bool:
        steps = STEPS.index(state.checkpoint) - STEPS.index(restored.checkpoint)
        return state[:2] == restored[:2] and min(state.time - restored.time, state.files - restored.files, steps) >= 0

    for restored, wanted, stored in product(STATES, repeat=3):
        survives = has_progress(wanted, restored) or has_progress(stored, restored)
        assert may_delete(restored, wanted, [stored]) == (survives and wanted[:2] == restored[:2])


def test_saves_are_deleted_exactly_if_none_is_damaged_and_one_is_as_far() -> None:
    for restored, wanted, lost, other in product(("step-1", "step-2", "step-3"), repeat=4):
        expected = lost not in (restored, wanted) and max(wanted, other) >= restored
        assert may_delete_saves({restored}, {wanted}, {lost}, {wanted, other}) == expected
    assert may_delete_saves({"step-1"}, set(), set(), ())  # one host has continued the run
