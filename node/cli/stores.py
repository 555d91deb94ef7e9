"""The option `--store`, with which a command reads directories instead of asking an agent."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import click
from click.core import ParameterSource

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.base.render.text import print_note, print_warning
from node.cli.options import UserPath
lazy from node.commands.without_agent.requests import serving
lazy from node.commands.without_agent.view import StoreView
lazy from node.objectstore.locations import volume_id
lazy from node.reader.catalog import CATALOG
lazy from protocol.names import OWN_FOLDER

store_option = click.option(
    "--store",
    "stores",
    metavar="DIR",
    multiple=True,
    type=UserPath(exists=True, file_okay=False),
    help="Read this root, copy of a root or downloaded bucket, without an agent. Repeatable.",
)


to_option = click.option(
    "--to",
    metavar="URL|DIR",
    envvar="SPORE_TO",
    help="Use the runs that `spore run --to` stored there (default: $SPORE_TO).",
)


def typed(to: str | None) -> str | None:
    """Return `--to` without its default, for arguments that cannot mean a run in a bucket."""
    is_default = click.get_current_context().get_parameter_source("to") is ParameterSource.ENVIRONMENT
    return None if is_default else to


def locations(stores: tuple[Path, ...], to: str | None) -> tuple[tuple[Path, ...], str | None]:
    """Return the values of `--store` and `--to`.

    A directory that `spore run --to` has written is a bucket. Any other, such as a root or a download, is a store.
    """
    if stores:
        to = typed(to)
    if to is not None and os.path.isdir(to) and not volume_id(Path(to)):
        return (*stores, Path(to)), None
    return stores, to


def view_of(stores: Sequence[Path]) -> StoreView:
    """Read the directories, and say where a root without a catalog has the data that cannot be listed."""
    store = StoreView(stores)
    for root in store.reader.roots:
        if os.path.exists(root / OWN_FOLDER / "store") and not os.path.exists(root / CATALOG):
            message = (
                f"{root} has no catalog, so its runs are unnamed. Its databases and other artifacts are not "
                "listed or verified; copy them from it and its peers/ as ordinary files"
            )
            print_note(message)
    return store


@contextmanager
def opened(stores: Sequence[Path], to: str | None) -> Iterator[tuple[StoreView, Path]]:
    """Yield the directories' content, and a stand-in for the data directory. Warns of damaged descriptions."""
    if to is not None:
        raise CommandError("use only one of --store and --to", EXIT_USAGE)
    store = view_of(stores)
    for path, trouble in store.reader.troubles.items():
        print_warning(f"{path}: {trouble}")
    with serving(store) as served:
        yield store, served
