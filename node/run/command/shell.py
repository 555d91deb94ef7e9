"""Reads the script of a command such as `sh -c SCRIPT`, as far as that is possible without running it.

See "Token Recognition" and "Simple Commands" in POSIX's Shell Command Language.
"""

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from node.run.command.processes import SHELLS

_WORD = r"""(?:'[^']*+'|"(?:\\.|[^"\\])*+"|\\.|\$\{[^{}]*+\}|\$\([^()]*+\)|[^\s;&|()<>'"\\`])++"""
_TOKEN = re.compile(
    r"(?P<blank>[ \t]+|\\\n|#[^\n]*)"
    rf"|(?P<redirection>(?:[0-9]?(?:[<>]&|>>|[<>])|&>>?)[ \t]*{_WORD})"
    r"|(?P<separator>&&|[;\n])"
    rf"|(?P<word>{_WORD})"
    r"|(?P<other>.)",
    re.DOTALL,
)
_KEYWORDS = frozenset({"if", "for", "while", "until", "case", "function", "{", "!"})
_VARIABLE = re.compile(r"\$(\w+)|\$\{(\w+)(?::-([\w.:-]*))?\}")
_OPTIONS_WITH_VALUE = re.compile(r"[-+][A-Za-z]*[oO]|--rcfile|--init-file")


@dataclass(frozen=True, slots=True)
class SimpleCommand:
    """A program and its arguments as they are written, with their quotes. `starts` has the offset of each word."""

    words: tuple[str, ...]
    starts: tuple[int, ...]

    @property
    def end(self) -> int:
        """The offset after the last word."""
        return self.starts[-1] + len(self.words[-1])


@dataclass(frozen=True, slots=True)
class Script:
    """`is_sequence` says that only `;`, `&&` and newlines join the commands."""

    text: str
    commands: tuple[SimpleCommand, ...]
    is_sequence: bool

    def expanded(self, command: SimpleCommand, env: Mapping[str, str]) -> list[str]:
        """Return a command's arguments. A word whose value only the running script knows keeps its `$`.

        The launcher's detection needs the values, because a script often passes torchrun its number of hosts in a
        variable.
        """

        def value(found: re.Match[str]) -> str:
            """Return a variable's value or default. It stays unexpanded if it is unset, or if the script assigns it."""
            name = found[1] or found[2]
            is_assigned = re.search(rf"(?<![\w-]){name}=|\b(?:for|read) {name}\b", self.text)
            return found[0] if is_assigned else env.get(name) or found[3] or found[0]

        arguments = []
        for word in command.words:
            try:
                arguments += shlex.split(word if "'" in word else _VARIABLE.sub(value, word))
            except ValueError:
                arguments.append(word)
        return arguments


def script_index(command: Sequence[str]) -> int | None:
    """Return the index of the script in `sh -c SCRIPT`, which may follow a prefix such as `uv run`, or None.

    Resume arguments must go inside such a script, because the shell would not pass appended ones to the trainer. A
    torchrun may be in it too.
    """
    shells = SHELLS - {"busybox"}  # its next word names the shell
    shell_at = next((at for at, word in enumerate(command) if os.path.basename(word) in shells), None)
    if shell_at is None:
        return None
    if any(word.endswith((".py", ".sh")) for word in command[:shell_at]):  # the shell is only that script's argument
        return None
    at = shell_at + 1
    has_c_option = False
    while at < len(command) and command[at].startswith(("-", "+")):
        has_c_option |= re.fullmatch(r"-[A-Za-z]*c[A-Za-z]*", command[at]) is not None
        at += 2 if _OPTIONS_WITH_VALUE.fullmatch(command[at]) else 1
    return at if has_c_option and at < len(command) else None


def parse(text: str) -> Script:
    """Split a script into its commands. Any text is accepted.

    Callers search the commands for torchrun's options, and for the place where the resume arguments belong.
    """
    commands: list[SimpleCommand] = []
    words: list[str] = []
    starts: list[int] = []
    is_sequence = True
    for token in _TOKEN.finditer(text):
        if token.lastgroup == "word":
            words.append(token[0])
            starts.append(token.start())
        elif token.lastgroup in ("separator", "other"):
            is_sequence &= token.lastgroup == "separator"
            commands.append(SimpleCommand(tuple(words), tuple(starts)))
            words = []
            starts = []
    commands.append(SimpleCommand(tuple(words), tuple(starts)))
    commands = [command for command in commands if command.words]
    is_sequence &= not any(command.words[0] in _KEYWORDS for command in commands)
    return Script(text, tuple(commands), is_sequence)
