"""Completion by Tab: `spore completion`, and the names of artifacts and nodes that the agent adds to click's own."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from node.cli.options import default_folder
from node.ipc.client import Client
from node.ipc.errors import EXIT_USAGE, CommandError

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

SHELLS = ("bash", "zsh", "fish")
VARIABLE = "_SPORE_COMPLETE"  # click answers a shell that sets it (click.shell_completion)
MARK = "# spore completion"
ANSWER_SECONDS = 1.0  # a shell that waits for longer seems to hang
NAMES_MAX = 500  # nobody reads more; the next letters narrow them
# click's script for bash neither quotes nor escapes what it offers, and names come from other machines.
WORD = r"[\w./~+@-]*"
ZSH_FIRST = "(( $+functions[compdef] )) || { autoload -Uz compinit && compinit -i; }\n"


@click.command()
@click.argument("shell", metavar="[SHELL]", required=False, type=click.Choice(SHELLS))
@click.option("--install", is_flag=True, help="Have every new shell of yours load it.")
@click.option("--remove", is_flag=True, help="Take that back.")
@click.pass_context
def completion(ctx: click.Context, shell: str | None, install: bool, remove: bool) -> None:
    """Let Tab complete commands, options and names.

    Prints the script for SHELL: bash, zsh or fish (default: $SHELL).
    """
    shell = shell or login_shell()
    if shell is None:
        raise CommandError("$SHELL names none of bash, zsh and fish; say which one is meant", EXIT_USAGE)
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
        raise CommandError(
            f"{error.filename} cannot be written ({error.strerror}); have your shell load what `spore completion "
            f"{shell}` prints"
        ) from error


def login_shell() -> str | None:
    name = os.path.basename(os.environ.get("SHELL", ""))
    return name if name in SHELLS else None


def offer() -> str:
    """What `spore init` says of it: nothing where it is installed, or cannot be."""
    shell = login_shell()
    if shell is None or os.path.exists(_script_path(shell)):
        return ""
    return f"`spore completion --install` lets Tab complete commands and names in {shell}"


def _script(ctx: click.Context, shell: str) -> str:
    from click.shell_completion import get_completion_class

    known = get_completion_class(shell)
    assert known is not None, "click knows these three"
    script = known(ctx.find_root().command, {}, "spore", VARIABLE).source()
    first, _, rest = script.partition("\n")  # zsh finds a file in its fpath by the first line
    return f"{first}\n{ZSH_FIRST}{rest}" if shell == "zsh" else script


def _script_path(shell: str) -> Path:
    """fish loads it from there by itself. A file, so that starting a shell starts no Python."""
    config = Path(os.path.expanduser(os.environ.get("XDG_CONFIG_HOME") or "~/.config"))
    return config / ("fish/completions/spore.fish" if shell == "fish" else f"spore/completion.{shell}")


def _start_file(shell: str) -> Path | None:
    files = {"bash": Path.home() / ".bashrc", "zsh": Path(os.environ.get("ZDOTDIR") or Path.home()) / ".zshrc"}
    return files.get(shell)


def _install(shell: str, script: str) -> None:
    from shlex import quote

    path, start = _script_path(shell), _start_file(shell)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{script}\n")
    if start is not None:
        before = start.read_bytes() if start.exists() else b""
        line = os.fsencode(f"if [ -f {quote(str(path))} ]; then . {quote(str(path))}; fi  {MARK}\n")
        if line not in before:
            with start.open("ab") as file:
                file.write(b"\n" * (before[-1:] not in (b"", b"\n")) + line)
    print(f"wrote {path}{f', and a line in {start} that loads it' if start else ''}")
    print(f"Tab completes in every new {shell}; in this one after `source {quote(str(path))}`")


def _remove(shell: str) -> None:
    start = _start_file(shell)
    _script_path(shell).unlink(missing_ok=True)
    if start is not None and start.exists():
        lines = start.read_bytes().splitlines(keepends=True)
        kept = [line for line in lines if not line.rstrip().endswith(MARK.encode())]
        if kept != lines:
            _replace(start.resolve(), b"".join(kept))  # it may be a link into a repository of such files
    print(f"a new {shell} completes nothing of spore")


def _replace(path: Path, content: bytes) -> None:
    """A full disk must not leave half of a user's own file."""
    temp_file = path.with_name(f"{path.name}.spore")
    try:
        temp_file.touch(0o600)
        temp_file.write_bytes(content)
        temp_file.chmod(path.stat().st_mode & 0o777)
        temp_file.replace(path)
    finally:
        temp_file.unlink(missing_ok=True)


class Known(click.types.StringParamType):
    """A text that Tab completes from what the agent knows."""

    def __init__(self, names: Callable[[Client, str], Iterable[str]]) -> None:
        self._names = names

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        if not re.fullmatch(WORD, incomplete):
            return []
        directory = ctx.params.get("directory") or os.environ.get("SPORE_DIR") or default_folder()
        try:
            with Client(Path(directory).expanduser(), ANSWER_SECONDS) as client:
                names = list(islice(self._names(client, incomplete), NAMES_MAX))
        except (CommandError, OSError, ValueError):
            return []
        if len(names) == NAMES_MAX:  # else the shell would go on with what only the first ones have in common
            names.append(incomplete)
        return [CompletionItem(name) for name in names if name.startswith(incomplete) and re.fullmatch(WORD, name)]


class PathText(click.types.StringParamType):
    """A text that is mostly a path. A shell that has our script offers files only where we say so."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Expand `~` in an option, because shells leave it in `--option=~/x`."""
        text = super().convert(value, param, ctx)
        return os.path.expanduser(text) if isinstance(param, click.Option) else text

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        return [CompletionItem(incomplete, type="file")]


PATH_TEXT = PathText()
ARTIFACT = Known(lambda client, typed: (row["name"] for row in client.rows("ls", glob=f"{typed}*")))
NODE = Known(lambda client, typed: (p["node"] for p in client.ask("peers") if p["node"].startswith(typed)))
