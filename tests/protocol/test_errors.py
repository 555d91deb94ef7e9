"""Error codes, and explanations that carry a code."""

import copy
import errno
import json
import pickle

import pytest

from protocol.errors import NO_REASON, Code, Reason, code_of, reason_of, with_codes
from protocol.names import InvalidNameError


def test_a_reason_is_text_and_keeps_its_code_when_copied():
    reason = Reason(Code.DISK_FULL, "the disk is full")
    assert json.dumps(reason) == '"the disk is full"'
    for copied in (copy.deepcopy(reason), pickle.loads(pickle.dumps(reason))):
        assert (copied, copied.code) == ("the disk is full", "disk_full")


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (InvalidNameError("bad"), "invalid_name"),
        (OSError(errno.EDQUOT, "quota"), "disk_full"),
        (OSError(errno.EACCES, "denied"), "permission_denied"),
        (OSError(errno.EIO, "failed"), "io_error"),
        (TimeoutError("late"), "timeout"),
        (ConnectionResetError("reset"), "peer_unreachable"),
        (ZeroDivisionError("bug"), "internal_error"),
    ],
)
def test_every_exception_has_a_code(error, code):
    assert code_of(error) == reason_of(error).code == code
    assert reason_of(error) == str(error)


def test_every_why_in_a_response_gets_its_code():
    rows = [
        {"why": Reason(Code.QUEUED, "queued")},
        {"why": "plain"},
        {"why": NO_REASON},
        {"why": "x", "why_code": "lost"},
    ]
    coded = with_codes({"inner": {"rows": rows}})
    assert [row["why_code"] for row in coded["inner"]["rows"]] == ["queued", "unspecified", "", "lost"]
    assert "why_code" not in rows[0]
