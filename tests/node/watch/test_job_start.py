"""Tests which regression the first host states for a job's saves."""

import pytest

from node.watch.registry import Registration
from node.watch.shares.starts import JobStart
from protocol.holds import Cause
from tests.support.checkpoints import STATE
from tests.support.folders import write_folder


@pytest.mark.parametrize(
    ("job", "is_watched", "is_read", "cause"),
    [
        ({"resumes": "last"}, True, True, ""),
        ({"resumes": "last"}, True, False, Cause.NOT_RESUMED),
        ({"resumes": "last"}, False, False, Cause.UNOBSERVED),
        ({"resumes": "last", "host": 1}, False, False, ""),
        ({}, False, False, ""),
    ],
)
def test_a_job_has_resumed_only_if_its_read_was_seen(tmp_path, job, is_watched, is_read, cause):
    write_folder(tmp_path, {"last/rank0.pt": STATE})
    start = JobStart(Registration("run7", str(tmp_path), job=job, series="run7", job_ns=1))
    if is_watched:  # it is not after a restart of the agent
        start.expect_read()
    if is_read:
        (tmp_path / "last/rank0.pt").read_bytes()
    for _ in range(2):
        start.note_saving()
        assert start.cause == cause
