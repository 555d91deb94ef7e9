"""Helpers that turn failures into a `CommandError` with the right code and exit code."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from node.ipc.errors import EXIT_USAGE, CommandError
from node.ipc.responses import why_code
from protocol.errors import Code, Reason, code_of


@contextmanager
def usage_errors(*kinds: type[Exception], writing: Path | None = None) -> Iterator[None]:
    """Report these exceptions with exit code 2 and their own code. With `writing`, report an OSError likewise."""
    try:
        yield
    except kinds as error:
        raise CommandError(str(error), EXIT_USAGE, code=code_of(error)) from error
    except OSError as error:
        if writing is None:
            raise
        message = f"{writing} cannot be written ({error.strerror or error}); run this as the agent's user"
        raise CommandError(message, EXIT_USAGE, code=code_of(error)) from error


def row_code(row: dict[str, Any], default: Code) -> Code:
    """Return the code of a row's `why`, or `default` if it has none that this release knows."""
    code = row["why"].code if isinstance(row.get("why"), Reason) else Code.__members__.get(why_code(row).upper())
    return default if code in (None, Code.UNSPECIFIED) else Code(code)
