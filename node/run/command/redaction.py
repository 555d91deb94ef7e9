"""Hides the secrets in the command line and the output that the cluster stores."""

import os
import re
import shlex
from collections.abc import Mapping, Sequence

from protocol.runs.texts import COMMAND_BYTES_MAX, clipped

HIDDEN = "***"
_NAME_ENDING = r"(?:token|secret|passw(?:or)?d|key|credentials?|auth)"
VALUE_CHARACTERS_MIN = 8  # a shorter value, such as `1` or `false`, is no key, and is common in ordinary output
_SECRET_VARIABLE = re.compile(
    rf"{_NAME_ENDING}$|(?:^|_)(?:secrets?|pass|passphrase|pat|webhook|dsn|connection_string)(?:$|_)", re.IGNORECASE
)
_URL_PASSWORD = re.compile(r"://(?:[^/\s:]*:)?([^/\s]+)@")  # or the token in the place of a user's name
_VALUE = r"""(?:"[^"]*"?|'[^']*'?|[^\s;&|]+)"""
_SECRET_OPTION = re.compile(rf"-\S*{_NAME_ENDING}", re.IGNORECASE)
_SECRET_ASSIGNMENT = re.compile(rf"([\w.+-]*{_NAME_ENDING}=).*", re.IGNORECASE | re.DOTALL)
_SCRIPT_OPTION = re.compile(r"-[a-z]{0,4}c")  # as in `sh -c`
_SECRETS_IN_TEXT = (
    re.compile(rf"({_NAME_ENDING}=){_VALUE}", re.IGNORECASE),
    re.compile(rf"((?<!\S)-\S*{_NAME_ENDING}\s+){_VALUE}", re.IGNORECASE),
    re.compile(rf"""({_NAME_ENDING}["']\s*:\s*){_VALUE}""", re.IGNORECASE),  # in JSON
    re.compile(r"""(\b(?:bearer|authorization: *(?:basic|token)|api-key:)\s+)[^\s"']+""", re.IGNORECASE),
    re.compile(r"(\bwandb login\s+(?:-\S+\s+)*)[^\s;&|-][^\s;&|]*"),
    re.compile(r"(://)[^/\s]+(?=@)"),
    re.compile(r"(://[^\s?]*\?)\S+"),
)


class SecretValues:
    """The values of an environment's secret variables, and the passwords in its URLs."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        values = []
        for name, value in environment.items():
            values += _URL_PASSWORD.findall(value)
            if _SECRET_VARIABLE.search(name):
                values += map(str.strip, value.splitlines())  # output is masked line by line
        long_values = {value for value in values if len(value) >= VALUE_CHARACTERS_MIN}
        self._values = sorted(long_values, key=len, reverse=True)  # one may contain another

    def mask(self, text: str) -> str:
        for value in self._values:
            text = text.replace(value, HIDDEN)
        return text


def command_line(words: Sequence[str]) -> str:
    """Return a command line for others to read, without secret options and the values of secret variables.

    The cluster stores it and `spore runs` shows it on other nodes, so a token in an argument must not be in it.
    """
    secrets = SecretValues(os.environ)
    shown = []
    previous = ""
    for whole_word in words[:COMMAND_BYTES_MAX]:
        word = secrets.mask(whole_word)[:COMMAND_BYTES_MAX]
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
