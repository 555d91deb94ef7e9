"""The option `--store`, with which a command reads directories instead of asking an agent."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from node.cli.options import UserPath
from node.ipc.errors import EXIT_USAGE, CommandError
from node.render.text import plain

if TYPE_CHECKING:
    from node.recovery.view import StoreView

store_option = click.option(
    "--store",
    "stores",
    metavar="DIR",
    multiple=True,
    type=UserPath(exists=True, file_okay=False),
    help="Read this root, copy of a root or downloaded bucket, without an agent. Repeatable.",
)


@contextmanager
def opened(stores: Sequence[Path], to: str | None) -> Iterator[tuple[StoreView, Path]]:
    """Yield the directories' content, and a stand-in for the data directory. Warns of damaged descriptions."""
    from node.recovery.requests import serving
    from node.recovery.view import StoreView

    if to is not None:
        raise CommandError("use only one of --store and --to", EXIT_USAGE)
    store = StoreView(stores)
    for path, trouble in store.reader.troubles.items():
        click.echo(plain(f"spore: warning: {path}: {trouble}"), err=True)
    with serving(store) as served:
        yield store, served
