"""Adds the arguments of `--resume-args` to a command: in place of its word `{resume}`, or else at its end."""

import re
import shlex
from collections.abc import Sequence

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.run.command import shell
from node.run.hosts.launcher import runs_torchrun, torchrun_scripts
from protocol.errors import Code

RESUME = "{resume}"

_RESUME_IN_TEXT = re.compile(r"(?<!\$)\{resume\}")  # `${resume}` is a variable of the shell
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


def require_clear_place(command: Sequence[str], template: Sequence[str]) -> None:
    """Raise CommandError if the arguments would not reach the trainer. That would show only on the second machine.

    Without `--resume-args`, a `{resume}` inside a longer word is the program's own text.
    """
    if not template:
        if has_placeholder(command):
            raise _usage_error(f"the command has {RESUME}, but there is no --resume-args; add it")
        return
    if any(RESUME in word for word in template):
        raise _usage_error(f"--resume-args has {RESUME}; put that word in the command, and use {{path}} or {{step}}")
    if any(word != RESUME and _RESUME_IN_TEXT.search(word) for word in _words_of(command)):
        raise _usage_error(f"{RESUME} is part of a longer word; write it alone, and without quotes in a shell script")
    at = shell.script_index(command)
    if at is not None and RESUME in command[at + 1 :]:
        is_passed_on = command[at + 1] != RESUME and _ALL_ARGUMENTS.search(command[at])  # the first word becomes $0
        if not is_passed_on:
            raise _usage_error(f"the shell would not pass on a {RESUME} after its script; put it into the script")
    if RESUME in torchrun_scripts(command):
        raise _usage_error(f"torchrun would take {RESUME} for its own arguments; put it after the script's name")
    with_arguments(command, template)


def has_placeholder(command: Sequence[str]) -> bool:
    """Whether the command, or its shell script, has the word `{resume}`."""
    return RESUME in _words_of(command)


def _words_of(command: Sequence[str]) -> list[str]:
    """Return a command's words, with a shell script's own in place of that script. The code of `python -c` has none."""
    script_at = shell.script_index(command)
    words: list[str] = []
    for at, word in enumerate(command):
        if at == script_at:
            words += [inner for each in shell.parse(word).commands for inner in each.words]
        elif word == RESUME or not _is_code(command[:at]):
            words.append(word)
    return words


def _is_code(before: Sequence[str]) -> bool:
    """Whether the word after these is a Python program, whose f-strings may have any name in braces."""
    return bool(before) and before[-1] == "-c" and any("python" in word for word in before)


def with_arguments(command: Sequence[str], arguments: Sequence[str]) -> list[str]:
    """Return the command with the arguments for its trainer, of which there may be none. Raises CommandError."""
    if not has_placeholder(command):
        return _appended(command, arguments)
    words: list[str] = []
    for word in _with_filled_script(command, arguments, skips_torchrun=False):
        words += arguments if word == RESUME else [word]
    return words


def with_arguments_outside_torchrun(command: Sequence[str], arguments: Sequence[str]) -> list[str]:
    """Replace the placeholders of a script's other programs. torchrun's workers get their arguments at each start."""
    return _with_filled_script(command, arguments, skips_torchrun=True)


def _with_filled_script(command: Sequence[str], arguments: Sequence[str], skips_torchrun: bool) -> list[str]:
    """Replace each `{resume}` in the script of `sh -c SCRIPT`. Any other command stays as it is."""
    at = shell.script_index(command)
    if at is None:
        return list(command)
    text = command[at]
    starts = []
    for program in shell.parse(text).commands:
        if not (skips_torchrun and runs_torchrun(program.words)):
            starts += [start for word, start in zip(program.words, program.starts, strict=True) if word == RESUME]
    for start in reversed(starts):
        text = text[:start] + shlex.join(arguments) + text[start + len(RESUME) :]
    return [*command[:at], text, *command[at + 1 :]]


def _appended(command: Sequence[str], arguments: Sequence[str]) -> list[str]:
    """Return the command with the arguments at the end of its trainer's, which may be in `sh -c SCRIPT`.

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
        raise _usage_error(f"{message}; put {RESUME} where the arguments belong")
    end = programs[0].end
    extended = f"{text[:end]} {shlex.join(arguments)}{text[end:]}"
    return [*command[:at], extended, *after_script]


def _usage_error(message: str) -> CommandError:
    return CommandError(message, EXIT_USAGE, code=Code.INVALID_REQUEST)


def _is_helper(words: Sequence[str]) -> bool:
    """Whether a script's command cannot be the trainer: it sets variables, activates an environment or reports."""
    words = [word for word in words if not _ASSIGNMENT.match(word)]
    return not words or words[0] in _HELPERS or words[1:2] == ["activate"]
