"""Prepares the command line that the cluster sees, without the secrets in it."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from protocol.runs.reports import COMMAND_BYTES_MAX, clipped

HIDDEN = "***"
_NAME_ENDING = r"(?:token|secret|passw(?:or)?d|key|credentials?|auth)"
_VALUE = r"""(?:"[^"]*"?|'[^']*'?|[^\s;&|]+)"""
_SECRET_OPTION = re.compile(rf"-\S*{_NAME_ENDING}", re.IGNORECASE)
_SECRET_ASSIGNMENT = re.compile(rf"([\w.+-]*{_NAME_ENDING}=).*", re.IGNORECASE | re.DOTALL)
_SCRIPT_OPTION = re.compile(r"-[a-z]{0,4}c")  # as in `sh -c`
_SECRETS_IN_TEXT = (
    re.compile(rf"({_NAME_ENDING}=){_VALUE}", re.IGNORECASE),
    re.compile(rf"((?<!\S)-\S*{_NAME_ENDING}\s+){_VALUE}", re.IGNORECASE),
    re.compile(r"(://)[^/\s]+(?=@)"),
    re.compile(r"(://[^\s?]*\?)\S+"),
)


def command_line(words: Sequence[str]) -> str:
    """Return a command line for others to read, without the values that are named like secrets.

    The cluster stores it and `spore runs` shows it on other nodes, so a token in an argument must not be in it.
    """
    shown = []
    previous = ""
    for whole_word in words[:COMMAND_BYTES_MAX]:
        word = whole_word[:COMMAND_BYTES_MAX]
        follows_secret_option = "=" not in previous and _SECRET_OPTION.fullmatch(previous) is not None
        is_script = _SCRIPT_OPTION.fullmatch(previous) is not None
        shown.append(HIDDEN if follows_secret_option else _without_secrets(word, is_script))
        previous = word
    quoted = (word if HIDDEN in word and " " not in word else shlex.quote(word) for word in shown)
    return clipped(" ".join(quoted), COMMAND_BYTES_MAX)


def _without_secrets(word: str, is_script: bool) -> str:
    """Hide the secret values and URL credentials in one word. In a shell script, the text after a value stays."""
    if not is_script and (assignment := _SECRET_ASSIGNMENT.fullmatch(word)):
        return assignment[1] + HIDDEN
    for pattern in _SECRETS_IN_TEXT:
        word = pattern.sub(rf"\1{HIDDEN}", word)
    return word
