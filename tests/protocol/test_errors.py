"""Error codes, and explanations that carry a code."""

import copy
import errno
import json
import pickle

import pytest

from protocol.errors import NO_REASON, Code, Reason, code_of, reason_of, with_codes
from protocol.messages import BUSY, LEAVING, Take, refusal_reason
from protocol.names import InvalidNameError
from protocol.wire.codec import encode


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


def test_the_wire_carries_only_the_text_of_a_reason() -> None:
    take = Take(1, (Reason(Code.EXCLUDED, "b is excluded from sync"),), ((),))
    assert encode(take) == encode(Take(1, ("b is excluded from sync",), ((),)))


@pytest.mark.parametrize(
    ("text", "code"),
    [
        (BUSY, Code.QUEUED),
        (LEAVING, Code.PEER_LEAVING),
        ("the disk of b is at its cap", Code.PEER_NOT_ACCEPTING),
        ("b holds its limit of 5 bytes", Code.PEER_NOT_ACCEPTING),
        ("chunk 3 has wrong bytes", Code.CHECKSUM_MISMATCH),
        ("b does not receive the kind busy", Code.PEER_REJECTED),
        (Reason(Code.TIMEOUT, "no answer in time"), Code.TIMEOUT),
    ],
)
def test_a_refusal_gets_a_code_and_keeps_its_text(text: str, code: Code) -> None:
    reason = refusal_reason(text, Code.PEER_REJECTED)
    assert (reason, reason.code) == (text, code)
