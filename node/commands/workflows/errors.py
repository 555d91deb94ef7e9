"""Helpers that turn failures and invalid options into a `CommandError` with the right code and exit code."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from node.base.ipc.errors import EXIT_USAGE, CommandError
from protocol.errors import Code, Reason, SporeError, code_of
lazy from node.config.errors import BadValueError
lazy from node.config.values import read_rate


@contextmanager
def usage_errors(*kinds: type[Exception], writing: Path | None = None) -> Iterator[None]:
    """Turn `kinds` into CommandError with exit code 2. With `writing`, report an OSError as a failed write to it."""
    try:
        yield
    except kinds as error:
        code = code_of(error) if isinstance(error, SporeError | OSError) else Code.INVALID_REQUEST
        raise CommandError(str(error), EXIT_USAGE, code=code) from error
    except OSError as error:
        if writing is None:
            raise
        message = f"{writing} cannot be written ({error.strerror or error}); check the path, and run this as its owner"
        raise CommandError(message, EXIT_USAGE, code=code_of(error)) from error


@contextmanager
def command_errors(*kinds: type[SporeError]) -> Iterator[None]:
    """Turn `kinds` into CommandError with the same message and code."""
    try:
        yield
    except kinds as error:
        raise CommandError(str(error), code=error.code) from error


def row_code(row: dict[str, Any], default: Code) -> Code:
    """Return the error code of a response row's reason, or `default` if it has none that this release knows."""
    why = row.get("why")
    code = why.code if isinstance(why, Reason) else Code.__members__.get(row.get("why_code", "").upper(), default)
    return default if code is Code.UNSPECIFIED else code


def row_reason(row: dict[str, Any], default: Code) -> Reason:
    """Return a response row's reason, with the code of `row_code`."""
    return Reason(row_code(row, default), row["why"])


def read_limit(text: str | None) -> int | None:
    """Parse `--limit` into bytes per second, or None for no limit. Raises CommandError."""
    if text is None:
        return None
    try:
        return read_rate(text).bytes_per_second
    except BadValueError as error:
        raise CommandError(f"--limit: {error.message}; write 50, or '400 Mbit/s'", EXIT_USAGE) from None
