"""Only a directory whose trainer still saves reserves the space of a whole checkpoint."""

import time

from node.capture.watch.next_save import IDLE_SECONDS, NextSave


def test_a_finished_run_reserves_only_the_margin() -> None:
    next_save = NextSave()
    next_save.note_save(800)
    assert next_save.expected_bytes(time.monotonic()) == 800
    assert next_save.expected_bytes(time.monotonic() + IDLE_SECONDS + 1) == 100


def test_a_model_that_never_changes_is_no_evidence_of_a_trainer() -> None:
    next_save = NextSave()
    next_save.note_save(800)
    next_save.note_snapshot(800)
    assert not next_save.is_expected(time.monotonic())
    assert next_save.is_expected(time.monotonic(), is_attempt=True)
    next_save.note_save(800)
    assert next_save.is_expected(time.monotonic())
