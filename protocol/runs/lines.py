"""Identifies the `spore run` line that wrote a snapshot. The field `command` of its summary has the text."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b

from protocol.streams.summary import COMMAND_BYTES_MAX, command_of

_TEXT = re.compile(r"(\w*)(?::(\w+):([0-9]{1,6})(\+?))? ?(.*)", re.DOTALL)  # it matches any text


@dataclass(frozen=True, slots=True)
class Line:
    """Up to release 0.8.0, a snapshot had only `command` and `words`."""

    command: str = ""  # a hash of the command
    place: str = ""  # a hash of the working directory
    training: int = 0  # increases whenever `--fresh` starts over
    was_fresh: bool = False  # `--fresh` has acted for this command
    words: str = ""  # the command's first words, which are no secrets

    @staticmethod
    def of(command: Sequence[str], directory: str, was_fresh: bool = False) -> Line:
        digest, _, words = command_of(command).partition(" ")
        place = blake2b(directory.encode(errors="replace"), digest_size=3).hexdigest()
        return Line(digest, place, 0, was_fresh, words)

    @staticmethod
    def parse(text: str) -> Line:
        command, place, training, mark, words = _TEXT.findall(text)[0]
        return Line(command, place, int(training or 0), mark == "+", words)

    @property
    def text(self) -> str:
        mark = "+" * self.was_fresh
        return f"{self.command}:{self.place}:{self.training}{mark} {self.words}"[:COMMAND_BYTES_MAX]
