"""Tests a refusal's free space against the codecs of released versions."""

from pathlib import Path

import pytest

from protocol import messages as m
from protocol.errors import Limit
from protocol.wire.codec import decode, encode
from tests.support.clusters import released

pytestmark = [pytest.mark.system, pytest.mark.release("upgrades")]

CODECS = {released.COMMIT: "protocol.wire", released.BEFORE_AGES: "protocol.wire.codec"}


@pytest.mark.slow
@pytest.mark.parametrize("commit", CODECS)
def test_a_released_codec_drops_the_field_and_keeps_the_room_in_the_text(commit: str, tmp_path: Path) -> None:
    take = m.take_of(7, ["", m.with_room("this node holds its limit of 5 bytes", -5)])
    echo = f"from {CODECS[commit]} import decode, encode; print(encode(decode(bytes.fromhex(input()))).hex())"
    code = released.unpacked(tmp_path, commit=commit)
    frame = released.python(code, "-c", echo, stdin=encode(take).hex())
    assert take.room_bytes == (None, -5)
    assert decode(bytes.fromhex(frame)) == m.Take(7, take.refused, take.missing)
    why = m.refusal_in(decode(bytes.fromhex(frame)), 1)
    assert (why.room_bytes, why.limit) == (-5, Limit.DISK)
