"""Tests which differences between settings or datasets count as those of another processor."""

import sys
from pathlib import Path
from unittest.mock import MagicMock

import numpy
import pytest

from node.run.checkpoint.injected.spore_auto_resume import data, description, floats, sketches
from node.run.checkpoint.injected.spore_auto_resume.floats import Match, Mismatch
from node.run.checkpoint.injected.spore_auto_resume.labels import Label


def label_of(value: object) -> Label:
    label = Label(essentials={"setting": description.text(value)})
    label.sketches.update(floats.take(label))
    return label


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        (0.13066047430038452, 0.13066048920154572, True),
        (0.3921568 / 3, 0.3921569 / 3, True),
        (numpy.float32([0.13066047, 2.5]), numpy.float32([0.13066049, 2.5]), True),
        (20240101.1, 20240101.2, False),
        (240101.4, 240101.5, False),
        (2401.12345, 2401.12346, False),
        (206855.8125, 206855.828125, True),
        (240101.25, 240101.5, False),
        (1 / 3, (1 + 7 * 2.0**-23) / 3, True),
        (1 / 3, (1 + 9 * 2.0**-23) / 3, False),
        (0.1 ** (1 / 30_000), 0.01 ** (1 / 30_000), False),
        (0.5 ** (1 / 1e7), 0.5 ** (1 / 1e8), False),
        (1 / 30_000, 1 / 30_001, False),
        (0.9812345504760742, 0.981234610080719, True),
        (1700000000.125, 1700000060.125, False),
        (1700000000.125, 1700086400.125, False),
        (2460000.5, 2460030.5, False),
        ("20240101.1", "20240101.2", False),
        ("2401.12345", "2401.12346", False),
    ],
)
def test_times_versions_and_decays_are_not_rounding_errors(before: object, after: object, is_same: bool) -> None:
    for wrap in (lambda value: value, lambda value: [value, 1 / 3], lambda value: {"data": value}):
        saved = label_of(wrap(before))
        call = label_of(wrap(after))
        assert (floats.aligned(saved, call).essentials == call.essentials) == is_same


@pytest.mark.parametrize(("values", "is_same"), [(["20240101.1", "20240101.2"], False), ([1 / 3, 1 - 2 / 3], True)])
def test_the_command_line_is_exact_and_a_loop_may_compute(monkeypatch: pytest.MonkeyPatch, values, is_same) -> None:
    monkeypatch.setenv("SPORE_ATTEMPT", "run7/1")
    monkeypatch.setattr(description.weights, "initial", lambda model: [])
    monkeypatch.setattr(description.sources, "note", lambda file: None)
    labels = []
    for value in values:
        monkeypatch.setattr(sys, "argv", ["train.py", "--data", f"2401.1234{len(labels)}", str(value)])
        label = description.describe(MagicMock(modules=lambda: [object()]), "out", [])
        label.sketches.update(floats.take(label))
        labels.append(label)
    saved = floats.aligned(*labels)
    assert description.differences(saved.details, label.details) == ["the command line differs"]
    assert (saved.essentials == label.essentials) == is_same


@pytest.mark.costly
def test_data_with_the_times_of_another_hour_differs() -> None:
    saved, call = (label_of(data.digest_of([start + each / 7 for each in range(9)])) for start in (1.7e9, 1.7e9 + 3600))
    assert call.sketches
    assert floats.aligned(saved, call).essentials != call.essentials


def test_computed_data_may_differ_in_memory_but_not_in_a_file(tmp_path: Path) -> None:
    def is_recognized(store) -> bool:
        values = numpy.sin(numpy.arange(1, 100, dtype="float32"))
        saved, call = (label_of(data.digest_of(store(each))) for each in (values, numpy.nextafter(values, 2)))
        return floats.aligned(saved, call).essentials == call.essentials

    def in_file(values) -> Path:
        numpy.save(tmp_path / "features.npy", values)
        return tmp_path / "features.npy"

    assert is_recognized(numpy.array)
    assert not is_recognized(in_file)


WAVE = numpy.sin(numpy.arange(1.0, 1025))


@pytest.mark.parametrize(
    ("before", "after", "outcome"),
    [
        (WAVE, WAVE * (1 + 1e-7), Match.ROUNDING),
        (WAVE, WAVE * (1 + 2e-5), Mismatch.MANY_ERRORS),
        (WAVE, numpy.append(WAVE[:-1], 7), Mismatch.LARGE_ERROR),
        (WAVE, WAVE[:-1], Mismatch.EXACT_PART),
        ([1e9, 2e9], [1e9, 2e9 + 1], Mismatch.INTEGERS),
    ],
)
def test_a_comparison_of_tensors_names_its_reason(before, after, outcome: Match | Mismatch) -> None:
    saved, call = (
        Label(sketches={name: sketches.Sketch(sketches.TENSOR_SUMS).of_tensor(values, sketches.USUAL_ERROR)})
        for name, values in (("before", before), ("now", after))
    )
    assert floats.compare(saved, "before", call, "now") is outcome
    assert floats.compare(Label(), "before", call, "now") is Mismatch.NO_SKETCH
