"""`spore completion`, and the parameter types that complete artifact and node names by asking the agent."""

import os
import re
from collections.abc import Callable, Iterable
from itertools import islice
from pathlib import Path
from typing import Any

import click
lazy from click.shell_completion import CompletionItem, get_completion_class

from node.base.host.accounts import xdg_folder
from node.base.ipc.address import default_folder
from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.cli.options import command
from protocol.errors import code_of
from protocol.shell import command as shell_command
from storage import presence
lazy from node.base.host.atomic_files import replace_file

SHELLS = ("bash", "zsh", "fish")
VARIABLE = "_SPORE_COMPLETE"  # click prints completions when the shell sets this (click.shell_completion)
MARK = "# spore completion"
ANSWER_SECONDS = 1.0  # a shell that waits longer appears to hang
NAMES_MAX = 500  # more suggestions are not useful; the next typed letters narrow them
# click's bash script does not quote or escape suggestions, and names come from other machines.
WORD = r"[\w./~+@-]*"
ZSH_FIRST = "(( $+functions[compdef] )) || { autoload -Uz compinit && compinit -i; }\n"


@command("spore completion --install")
@click.argument("shell", metavar="[SHELL]", required=False, type=click.Choice(SHELLS))
@click.option("--install", is_flag=True, help="Load completion in every new shell.")
@click.option("--remove", is_flag=True, help="Undo --install.")
@click.pass_context
def completion(ctx: click.Context, shell: str | None, install: bool, remove: bool) -> None:
    """Set up tab completion for commands, options and names.

    Without an option, prints the completion script for SHELL: bash 4.4 or later, zsh or fish (default: $SHELL).
    """
    shell = shell or login_shell()
    if shell is None:
        raise CommandError("$SHELL is not bash, zsh or fish; pass one of them as SHELL", EXIT_USAGE)
    if install and remove:
        raise CommandError("give either --install or --remove", EXIT_USAGE)
    try:
        if install:
            _install(shell, _script(ctx, shell))
        elif remove:
            _remove(shell)
        else:
            print(_script(ctx, shell))
    except OSError as error:
        message = f"{error.filename} cannot be written ({error.strerror}); source the output of this command instead"
        raise CommandError(message, code=code_of(error)) from error


def login_shell() -> str | None:
    name = os.path.basename(os.environ.get("SHELL", ""))
    return name if name in SHELLS else None


def offer() -> str:
    """Return the hint that `spore init` prints, or "" if completion is installed or the shell is unsupported."""
    shell = login_shell()
    if shell is None or os.path.exists(_script_path(shell)):
        return ""
    return f"`spore completion --install` enables tab completion in {shell}"


def _script(ctx: click.Context, shell: str) -> str:
    known = get_completion_class(shell)
    assert known is not None, "click knows these three"
    script = known(ctx.find_root().command, {}, "spore", VARIABLE).source()
    first, _, rest = script.partition("\n")  # zsh recognizes a file in its fpath by the first line
    return f"{first}\n{ZSH_FIRST}{rest}" if shell == "zsh" else script


def _script_path(shell: str) -> Path:
    """Return where the completion script is saved, so that new shells need not start Python. fish autoloads it."""
    config = xdg_folder("XDG_CONFIG_HOME", "~/.config")
    return config / ("fish/completions/spore.fish" if shell == "fish" else f"spore/completion.{shell}")


def _start_file(shell: str) -> Path | None:
    files = {"bash": Path.home() / ".bashrc", "zsh": Path(os.environ.get("ZDOTDIR") or Path.home()) / ".zshrc"}
    return files.get(shell)


def _install(shell: str, script: str) -> None:
    path, start = _script_path(shell), _start_file(shell)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{script}\n")
    if start is not None:
        before = start.read_bytes() if presence.exists(start) else b""
        quoted = shell_command(path)
        line = os.fsencode(f"if [ -f {quoted} ]; then . {quoted}; fi  {MARK}\n")
        if line not in before:
            with start.open("ab") as file:
                file.write(b"\n" * (before[-1:] not in (b"", b"\n")) + line)
    print(f"wrote {path}{f', and a line in {start} that loads it' if start else ''}")
    source = shell_command("source", path)
    print(f"completion is enabled in every new {shell}; for this one, run `{source}`")


def _remove(shell: str) -> None:
    start = _start_file(shell)
    _script_path(shell).unlink(missing_ok=True)
    if start is not None and presence.exists(start):
        lines = start.read_bytes().splitlines(keepends=True)
        kept = [line for line in lines if not line.rstrip().endswith(MARK.encode())]
        if kept != lines:
            # Resolve the path, because the file may be a symlink into a dotfiles repository.
            replace_file(start.resolve(), b"".join(kept), mode=start.stat().st_mode & 0o777)
    print(f"completion is disabled in every new {shell}")


class AgentNames(click.ParamType[str]):
    """A string parameter whose completions come from the agent."""

    name = "text"

    def __init__(self, names: Callable[[Client, str], Iterable[str]]) -> None:
        self._names = names

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        if not re.fullmatch(WORD, incomplete):
            return []
        directory = ctx.params.get("directory") or os.environ.get("SPORE_DIR") or default_folder()
        try:
            with Client(Path(directory).expanduser(), ANSWER_SECONDS) as client:
                names = list(islice(self._names(client, incomplete), NAMES_MAX))
        except CommandError, OSError, ValueError:
            return []
        if len(names) == NAMES_MAX:  # otherwise the shell would insert the common prefix of a truncated list
            names.append(incomplete)
        return [CompletionItem(name) for name in names if name.startswith(incomplete) and re.fullmatch(WORD, name)]


class PathText(click.ParamType[str]):
    """A string parameter that is usually a path. It asks the shell to complete file names, which is off by default."""

    name = "text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Expand `~` in an option, because shells leave it in `--option=~/x`."""
        text = click.STRING.convert(value, param, ctx)
        return os.path.expanduser(text) if isinstance(param, click.Option) else text

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return [CompletionItem(incomplete, type="file")]


PATH_TEXT = PathText()
ARTIFACT = AgentNames(lambda client, typed: (row["name"] for row in client.rows("ls", glob=f"{typed}*")))
NODE = AgentNames(lambda client, typed: (p["node"] for p in client.ask("peers") if p["node"].startswith(typed)))
