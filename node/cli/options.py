"""The `command` decorator, and the options and parameter types that several commands share."""

import inspect
import os
import re
import sys
from annotationlib import Format
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from node.base.ipc.address import FOLDER_VARIABLE, default_folder
from node.base.ipc.errors import CommandError, require_linux
from node.base.render import WIDE
from protocol.errors import Code
lazy from node.agent.enrollment.data_directory import choose_default_folder
lazy from node.config.errors import BadValueError
lazy from node.config.values import DURATION_UNITS, read_quantity

SECONDS_MAX = 365 * 86_400.0  # a duration above a year is almost certainly a typo
# These create, start or inspect an agent. Other commands refuse a system other than Linux when they connect to one.
LINUX_COMMANDS = ("agent", "demo", "doctor", "init", "join", "leave", "restart", "run", "safe", "service", "start")


class UserPath(click.Path):
    """A path parameter that expands a leading `~`, which stays literal in `--option=~/x` and in systemd variables."""

    def __init__(self, **checks: Any) -> None:
        super().__init__(path_type=Path, **checks)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(os.path.expanduser(value), param, ctx)


def usable_default_folder() -> Path:
    """Return the default data directory of a command that may create an ephemeral node."""
    return choose_default_folder()


folder_option = click.option(
    "--dir",
    "directory",
    metavar="DIR",
    type=UserPath(),
    envvar=FOLDER_VARIABLE,
    default=default_folder,
    help=f"The node's data directory (default: ${FOLDER_VARIABLE}, or ~/.spore).",
)
folder_argument = click.argument("folder", metavar="[DIR]", required=False, type=UserPath())


json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON with stable fields.")
wide_option = click.option(
    "--wide",
    is_flag=True,
    expose_value=False,
    callback=lambda ctx, _, wide: ctx.meta.update({WIDE: wide}),
    help="Show all columns and full names, even in a narrow terminal.",
)


class Seconds(click.ParamType[float]):
    """A duration: plain seconds, or with a unit (90s, 5m, 1h, 7d)."""

    name = "seconds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, int | float):
            return float(value)
        if re.fullmatch(r"[0-9]{1,7}", value):  # below a year; importing the parser takes longer than most commands
            return float(value)
        try:
            seconds = read_quantity(value, DURATION_UNITS, "90s, 5m or 1h")
        except BadValueError as error:
            self.fail(f"{error.message}. {error.suggestion}", param, ctx)
        if seconds > SECONDS_MAX:
            self.fail(f"{value!r} is more than a year.", param, ctx)
        return seconds


SECONDS = Seconds()


def may_prompt() -> bool:
    """Whether a user can answer a question. stdin and stderr must be terminals: a captured stderr hides the prompt."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def require_yes(question: str, outcome: str) -> None:
    """Ask a question whose default answer is no. Unless the user agrees, end the command with the message `outcome`."""
    click.echo(f"{question} [y/N] ", err=True, nl=False)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandError(outcome, code=Code.CANCELLED)


class Subcommand(click.Command):
    """A command whose help ends with examples, and that records its data directory for the error handler."""

    examples: tuple[str, ...] = ()

    def invoke(self, ctx: click.Context) -> Any:
        if self.name in LINUX_COMMANDS:
            require_linux()
        given = ctx.params.get("folder")  # the DIR argument, or the flag of `put`
        ctx.ensure_object(dict)["directory"] = given if isinstance(given, Path) else ctx.params.get("directory")
        return super().invoke(ctx)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Examples"):
            formatter.write("".join(f"  {example}\n" for example in self.examples))


def command(*examples: str, wide: bool = False) -> Callable[[Callable[..., Any]], Subcommand]:
    """Define a command with these example command lines. `wide` adds `--wide`, for a command that prints tables.

    A function with a `directory` parameter gets `--dir`, and one with `as_json` gets `--json`. Comments above the
    decorator, such as `# JSON: list[ListRow]`, name the types of that output for docs/reference/json.md.
    """

    def define(function: Callable[..., Any]) -> Subcommand:
        made = click.command(cls=Subcommand)(function)
        # Evaluating the annotations would load the modules that they name.
        parameters = inspect.signature(function, annotation_format=Format.STRING).parameters
        made.examples = examples
        shared = (
            (folder_option, "directory" in parameters),
            (json_option, "as_json" in parameters),
            (wide_option, wide),
        )
        for option, wanted in shared:
            if wanted:
                option(made)
        return made

    return define
