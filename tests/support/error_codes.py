"""Assertions on error codes, which stay the same when a message is reworded."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest


@contextmanager
def raises_code(kind: type[BaseException], code: str, match: str | None = None) -> Iterator[pytest.ExceptionInfo]:
    """Like `pytest.raises`, and the exception must carry this code. `match` tells apart causes that share a code."""
    with pytest.raises(kind, match=match) as raised:
        yield raised
    assert raised.value.code == code, f"{raised.value} [{raised.value.code}]"


def printed_code(stderr: str) -> str:
    """Return the code of the error with which a command has ended."""
    codes = re.findall(r"^spore: .* \[(\w+)\]$", stderr, re.MULTILINE)
    assert codes, f"the command printed no error: {stderr}"
    return codes[-1]
