"""Adds the arguments of `--resume-args` to a command."""

import re
import shlex
from collections.abc import Sequence

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.run.command import shell
from protocol.errors import Code

_PLACEHOLDER = re.compile(r"\{(path|step)\}")  # other braces are the trainer's, as in Hydra's ${now:%H}
_ALL_ARGUMENTS = re.compile(r"\$\{?[@*]")
_ASSIGNMENT = re.compile(r"\w+=")
# Commands that prepare or report, and so are not the trainer.
_HELPERS = frozenset(
    {".", "source", "cd", "export", "set", "unset", "ulimit", "umask", "module", "mkdir", "echo", "pip", "nvidia-smi"}
)


def needs_path(template: Sequence[str]) -> bool:
    """Whether the resume arguments pass the checkpoint's path."""
    return any("{path}" in word for word in template)


def needs_step(template: Sequence[str]) -> bool:
    """Whether the resume arguments pass a step number, which only some checkpoints have in their names."""
    return any("{step}" in word for word in template)


def filled(template: Sequence[str], path: str, step: int | None) -> list[str]:
    """Replace the placeholders. A path remains one argument, whatever characters it has."""
    values = {"path": path, "step": str(step)}
    return [_PLACEHOLDER.sub(lambda found: values[found[1]], word) for word in template]


def with_arguments(command: Sequence[str], arguments: Sequence[str]) -> list[str]:
    """Return the command with more arguments for its trainer. They are appended, unless it is `sh -c SCRIPT`.

    A script gets them through "$@" if it uses that, and otherwise after its only program that may be the trainer. If
    there is no such place, this raises CommandError, because the trainer would silently start over.
    """
    at = shell.script_index(command)
    if at is None or not arguments:
        return [*command, *arguments]
    text = command[at]
    after_script = command[at + 1 :]
    if _ALL_ARGUMENTS.search(text):
        script_name = [] if after_script else ["sh"]  # the first word after the script becomes $0
        return [*command, *script_name, *arguments]
    script = shell.parse(text)
    programs = [each for each in script.commands if not _is_helper(each.words)]
    if len(programs) != 1 or not script.is_sequence:
        message = "--resume-args cannot tell which program of the shell script is the trainer"
        raise CommandError(f'{message}; put "$@" where the arguments belong', EXIT_USAGE, code=Code.INVALID_REQUEST)
    end = programs[0].end
    extended = f"{text[:end]} {shlex.join(arguments)}{text[end:]}"
    return [*command[:at], extended, *after_script]


def _is_helper(words: Sequence[str]) -> bool:
    """Whether a script's command cannot be the trainer: it sets variables, activates an environment or reports."""
    words = [word for word in words if not _ASSIGNMENT.match(word)]
    return not words or words[0] in _HELPERS or words[1:2] == ["activate"]
