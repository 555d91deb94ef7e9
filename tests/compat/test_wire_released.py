"""The last release and this tree read each other's messages."""

from pathlib import Path

import pytest

from protocol.messages import Confirm
from protocol.wire.codec import decode, encode
from tests.support.clusters import released
from tests.support.core.wire_messages import MESSAGES

pytestmark = pytest.mark.system

ECHO = """
import sys
from protocol.wire.codec import decode, encode
for line in sys.stdin:
    print(encode(decode(bytes.fromhex(line))).hex())
"""
SAMPLES = """
from protocol.wire.codec import encode
from tests.support.core.wire_messages import MESSAGES
for message in MESSAGES.values():
    print(encode(message).hex())
"""


def echoed(code: Path, frames: list[str]) -> list[str]:
    """Return the frames after the release has decoded and encoded them."""
    return released.python(code, "-c", ECHO, stdin="\n".join(frames)).split()


@pytest.mark.ci
def test_the_release_reads_every_message_of_this_tree(released_code: Path) -> None:
    frames = [encode(message).hex() for message in MESSAGES.values()]
    assert [encode(decode(bytes.fromhex(frame))).hex() for frame in echoed(released_code, frames)] == frames


@pytest.mark.main
def test_the_release_reads_an_audit_that_states_checksums(released_code: Path) -> None:
    question = Confirm((bytes(32),), 7, ("alpha",), checksums=(5,))
    (frame,) = echoed(released_code, [encode(question).hex()])
    assert decode(bytes.fromhex(frame)) == question


@pytest.mark.ci
def test_this_tree_keeps_every_field_of_the_messages_of_the_release(tmp_path: Path) -> None:
    code = released.unpacked(tmp_path, "tests/support")
    frames = released.python(code, "-c", SAMPLES).split()
    assert len(frames) > 20
    assert echoed(code, [encode(decode(bytes.fromhex(frame))).hex() for frame in frames]) == frames
