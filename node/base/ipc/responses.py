"""Reads the codes in the agent's responses, and infers them from the text for agents before 0.2.0, which send none.

The Python client ships this file too, so it must run on Python 3.9 with the standard library alone.
"""

from __future__ import annotations

import re
from typing import Any

UNSPECIFIED = "unspecified"
EXIT_USAGE = 2

# The exact wording of released agents. These patterns never change.
_ERROR_PHRASES = (
    (r"there is no command |\w+ takes no '", "unsupported_request"),
    (r"only the agent's user and root may |.* a private file of another user", "permission_denied"),
    (r"there is no artifact |no artifact (matches|is named like) |no version of |.* has no file ", "not_found"),
    (r".* receipts.*; it stays accepted here$|.* is not in \w+://", "timeout"),
    (r".* could not be fetched: ", "unavailable"),
    (r"no reachable node holds ", "holders_down"),
    (r"this agent is stopping ", "agent_stopping"),
    (r"the agent serves \d+ clients already", "agent_busy"),
    (r"the bytes of .* came wrong", "checksum_mismatch"),
)
_WHY_PHRASES = (("its bytes are not here", "file_missing"), ("not done in time", "timeout"))


def error_code(line: dict[str, Any]) -> str:
    """Return the code of an error response."""
    code = _code(line.get("code"), line["error"], _ERROR_PHRASES)
    return "invalid_request" if code == UNSPECIFIED and line.get("exit") == EXIT_USAGE else code


def why_code(row: dict[str, Any]) -> str:
    """Return the machine-readable code for a row's explanation text (`why`), or "" if the row has none."""
    return _code(row.get("why_code"), row["why"], _WHY_PHRASES) if row.get("why") else ""


def _code(sent: str | None, text: str, phrases: tuple[tuple[str, str], ...]) -> str:
    if sent and sent != UNSPECIFIED:
        return sent
    return next((code for pattern, code in phrases if re.match(pattern, text)), UNSPECIFIED)
