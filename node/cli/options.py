"""The `command` decorator, and the options and parameter types that several commands share."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from node.ipc.address import FOLDER_VARIABLE
from node.render import WIDE

SECONDS_MAX = 365 * 86_400.0  # a duration above a year is almost certainly a typo

Command = TypeVar("Command", bound=Callable[..., Any])


class UserPath(click.Path):
    """A path with a leading `~` expanded. Shells leave it in `--option=~/x`, and unit files leave it in variables."""

    def __init__(self, **checks: Any) -> None:
        super().__init__(path_type=Path, **checks)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(os.path.expanduser(value), param, ctx)


def default_folder() -> Path:
    return Path.home() / ".spore"


def folder_option(command: Command) -> Command:
    """Add `--dir`, which defaults to $SPORE_DIR and then to ~/.spore."""
    return click.option(
        "--dir",
        "directory",
        metavar="DIR",
        type=UserPath(),
        envvar=FOLDER_VARIABLE,
        default=default_folder,
        help=f"The node's data directory (default: ${FOLDER_VARIABLE}, or ~/.spore).",
    )(command)


def folder_argument(command: Command) -> Command:
    argument = click.argument("folder", metavar="[DIR]", required=False, type=UserPath())
    return argument(folder_option(command))


def chosen(folder: Path | None, directory: Path) -> Path:
    """Return the data directory: the DIR argument takes precedence over `--dir`."""
    return directory if folder is None else folder


json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON with stable fields.")
wide_option = click.option(
    "--wide",
    is_flag=True,
    expose_value=False,
    callback=lambda ctx, _, wide: ctx.meta.update({WIDE: wide}),
    help="Show all columns and full names, even in a narrow terminal.",
)


class Seconds(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.3, not in 8.1
    """A duration: plain seconds, or with a unit (90s, 5m, 1h, 7d)."""

    name = "seconds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, int | float):
            return float(value)
        from node.config.errors import BadValueError
        from node.config.values import DURATION_UNITS, read_quantity

        try:
            seconds = read_quantity(value, DURATION_UNITS, "90s, 5m or 1h")
        except BadValueError as error:
            self.fail(f"{error.message}. {error.suggestion}", param, ctx)
        if seconds > SECONDS_MAX:
            self.fail(f"{value!r} is more than a year.", param, ctx)
        return seconds


SECONDS = Seconds()
