"""Tests which differences between settings or datasets count as those of another processor."""

from __future__ import annotations

import pytest

from node.run.checkpoint.injected.spore_auto_resume import data, description, floats
from node.run.checkpoint.injected.spore_auto_resume.labels import Label


def label_of(value: object) -> Label:
    label = Label(essentials={"setting": description.text(value)})
    label.sketches.update(floats.take(label))
    return label


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        (0.130660474300, 0.130660489201, True),
        (206855.8125, 206855.828125, True),
        (1700000000.125, 1700086400.125, False),
        (2460000.5, 2460030.5, False),
        ("20240101.1", "20240101.2", False),
        ("2401.12345", "2401.12346", False),
    ],
)
def test_times_and_versions_are_not_rounding_errors(before: object, after: object, is_same: bool) -> None:
    saved = label_of(before)
    call = label_of(after)
    assert (floats.aligned(saved, call).essentials == call.essentials) == is_same


def test_data_with_the_times_of_another_hour_differs() -> None:
    saved, call = (label_of(data.digest_of([start + each / 7 for each in range(9)])) for start in (1.7e9, 1.7e9 + 3600))
    assert call.sketches
    assert floats.aligned(saved, call).essentials != call.essentials
