"""`spore restore`: recreate a watched directory from a snapshot."""

import signal
import time
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import click

from node.base.ipc.client import ask
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.base.ipc.runs import DIRECTORY, OUTSIDE
from node.base.render.text import (
    Fields,
    counted,
    in_bytes,
    listed,
    moment,
    plain,
    print_json,
    print_listing,
    print_note,
    print_result,
    print_table,
    print_warning,
)
from node.cli.options import SECONDS, UserPath, command
from node.cli.stores import locations, opened, store_option, to_option
from node.commands.workflows.hints import location_options
from protocol import shell
from protocol.errors import Code
lazy from node.commands.restore import Restored
lazy from node.commands.restore.following import Follower, is_glob
lazy from node.commands.restore.retired import kept_snapshots, retired_snapshots
lazy from node.commands.restore.selection import Selection
lazy from node.commands.restore.workflow import matching, restore_outside
lazy from node.commands.without_agent.artifacts import restore_version, version_rows
lazy from node.commands.without_agent.view import StoreView
lazy from node.run.agent.bucket_access import node_for_run
lazy from node.run.agent.bucket_directory import require_apart
lazy from node.run.agent.bucket_reading import following, reading_run
lazy from node.run.hosts.restored_saves import RunSaves
lazy from protocol.runs.lines import Line
lazy from protocol.streams.summary import short_name

NAMED_MAX = 3
WARNINGS_MAX = 1024  # that --follow remembers, so that it does not repeat them at each poll


# JSON: RestoreResult
# JSON with `--list`: list[ListedSnapshot]
# JSON with `--list --all`: list[RetiredRow]
# JSON with `--hold`: PlacedHold
# JSON with `--release`: ReleasedHold
# JSON with `--rollback`: RolledBack | RestoreResult
@command(
    "spore restore run7 outputs",
    "spore restore run7 old --at 2h",
    "spore restore run7 --only checkpoint-500 --only '*tfevents*'",
    "spore restore 'sweep-*' curves --follow --only '*tfevents*'",
    "spore restore run7 --list",
    "spore restore run7 --hold paper",
    wide=True,
)
@click.argument("watched", metavar="NAME")
@click.argument("path", metavar="[PATH]", required=False, type=UserPath(file_okay=False))
@click.option("--at", metavar="TIME", help="The state at a time, such as '2026-03-01 14:30', or 2h for two hours ago.")
@click.option("--from", "node", metavar="NODE", default="", help="Consider only the snapshots that this node took.")
@click.option("--snapshot", metavar="ID", default="", help="Restore or hold this snapshot; --list shows the ids.")
@click.option("--only", metavar="GLOB", multiple=True, help="Restore only this path, or these matches. Repeatable.")
@click.option("--follow", is_flag=True, help="Update PATH until Ctrl-C. Each match of a glob gets a subdirectory.")
@click.option("--keep-extra", is_flag=True, help="Leave local files that the snapshot does not have.")
@click.option("--list", "listing", is_flag=True, help="List the snapshots instead, and why each is kept.")
@click.option("--all", "retired", is_flag=True, help="With --list, also list the retired snapshots in the trash.")
@click.option("--rollback", metavar="ID", help="Make a run continue from this snapshot; with PATH, restore it too.")
@click.option("--hold", metavar="LABEL", help="Keep the snapshot until it is released, instead of restoring it.")
@click.option("--release", metavar="LABEL", help="End a hold.")
@to_option
@store_option
def restore(
    watched: str,
    path: Path | None,
    at: str | None,
    node: str,
    snapshot: str,
    only: tuple[str, ...],
    follow: bool,
    keep_extra: bool,
    listing: bool,
    retired: bool,
    rollback: str | None,
    hold: str | None,
    release: str | None,
    to: str | None,
    stores: tuple[Path, ...],
    directory: Path,
    as_json: bool,
) -> None:
    """Recreate a run or a watched directory from a snapshot.

    PATH defaults to NAME's last part. Only missing content is downloaded, and an interrupted restore resumes. Files
    that you changed are moved to PATH/.spore-aside. If files are damaged or missing, it restores the others and
    exits 1. Other options list, hold and roll back snapshots. With --store, NAME may also be the full name of any
    artifact, such as a database.
    """
    choice = Choice(parse_moment(at), node, snapshot)
    changes = sum(option is not None for option in (rollback, hold, release))
    if retired and not listing:
        raise CommandError("--all applies only to --list", EXIT_USAGE)
    if listing + changes > 1:
        raise CommandError("use only one of --list, --rollback, --hold and --release", EXIT_USAGE)
    _check_choice(path, choice, rollback, hold, release)
    if only and (listing or changes):
        raise CommandError("--only cannot be combined with --list, --rollback, --hold or --release", EXIT_USAGE)
    if follow and (at or snapshot or listing or changes or stores or as_json):
        raise CommandError("--follow can be combined only with --only, --keep-extra, --from and --to", EXIT_USAGE)
    stores, to = (stores, to) if follow else locations(stores, to)  # no run may have written to the directory yet
    if stores and changes:
        raise CommandError("--store only reads; `spore adopt` the directory to change a run", EXIT_USAGE)
    target = _target(watched, path, to, is_written=not listing and (path is not None or not changes))
    request = _Request(directory, watched, target, choice, keep_extra, only, as_json)
    if follow:
        _follow(request, to, has_path=path is not None)
    elif stores:
        with opened(stores, to) as (store, data):
            _from_stores(store, data, replace(request, name=watched.rstrip("/")), listing, retired)
    elif listing:
        with _source_of(directory, to, watched) as data:
            print_listing(_snapshots(data, watched, retired), as_json, _print_snapshots)
    elif hold is not None:
        _hold(request, to, hold)
    elif release is not None:
        with _node_of(directory, to, watched) as data:
            facts = ask(data, "release", name=watched, label=release)
        print_result(facts, as_json, f"snapshot {facts['snapshot']} of {facts['name']} is no longer held")
    elif rollback is not None:
        _roll_back(request, to, rollback, restores=path is not None)
    else:
        with _source_of(directory, to, watched, needs_current=choice.at is None and not snapshot) as data:
            _restore(data, request)
            _restore_other_directories(data, request, location_options(directory, to))


def _target(name: str, path: Path | None, to: str | None, is_written: bool) -> Path:
    target = path or Path(Path(name).name)
    if is_written:
        require_apart(to, [target])
    return target


def _node_of(directory: Path, to: str | None, name: str, rolls_back: bool = False) -> AbstractContextManager[Path]:
    """Yield the data directory of the node to ask. A change to a run in a bucket is done once the context has ended."""
    if to is None:
        return nullcontext(directory)
    return node_for_run(directory, to, name, rolls_back)


def _source_of(directory: Path, to: str | None, name: str, needs_current: bool = False) -> AbstractContextManager[Path]:
    """Like `_node_of`, for a command that only reads."""
    if to is None:
        return nullcontext(directory)
    return reading_run(directory, to, name, needs_current)


class Choice(NamedTuple):
    """The options that select a snapshot. Without any, it is the current one."""

    at: float | None = None
    node: str = ""
    snapshot: str = ""


@dataclass(frozen=True, slots=True)
class _Request:
    """What to restore, and where. `directory` is the user's data directory, which has the records of restores."""

    directory: Path
    name: str
    target: Path
    choice: Choice
    keep_extra: bool
    only: tuple[str, ...]
    as_json: bool

    @property
    def selection(self) -> Selection | None:
        """The paths that --only selects, or None for all."""
        return Selection(self.only) if self.only else None


def _check_choice(
    path: Path | None, choice: Choice, rollback: str | None, hold: str | None, release: str | None
) -> None:
    if path is not None and (hold is not None or release is not None):
        raise CommandError("--hold and --release restore nothing; leave PATH out", EXIT_USAGE)
    if choice != Choice() and (rollback is not None or release is not None):
        raise CommandError("--rollback and --release take no --at, --from or --snapshot", EXIT_USAGE)
    if choice.snapshot and choice != Choice(snapshot=choice.snapshot):
        raise CommandError("--snapshot names one snapshot; leave --at and --from out", EXIT_USAGE)


def _snapshots(data: Path, name: str, with_retired: bool) -> list[Fields]:
    rows = [*kept_snapshots(data, name), *RunSaves(data, name).listed()]
    if with_retired:  # last, so that a snapshot which is retired in between is not missed
        rows += retired_snapshots(data, name, print_warning)
    rows = rows or ask(data, "snapshots", name=name)  # reports an unknown name
    return [*{row["snapshot"]: row for row in rows}.values()]


def _from_stores(store: StoreView, data: Path, request: _Request, listing: bool, retired: bool) -> None:
    """Restore from the directories of `--store`, or list their snapshots."""
    name = request.name
    choice = request.choice
    is_directory = name.removeprefix("watch/") in store.directories()
    versions = [] if is_directory else version_rows(store, name)
    if listing:
        print_listing(versions or _snapshots(data, name, retired), request.as_json, _print_snapshots)
        return
    store.require_outside(request.target)
    doubt = "" if choice.snapshot else store.doubt(name) if is_directory else store.gap(name)
    if doubt:  # first, because missing files end the command with their own error
        print_warning(f"this may not be the current snapshot of {name}: {doubt}")
    if versions:
        if request.only:
            raise CommandError("--only applies to runs and watched directories", EXIT_USAGE)
        version = choice.snapshot or matching(name, versions, choice.at, choice.node)[0]["snapshot"]
        _report(restore_version(store, data, name, version, request.target), request)
    else:
        _restore(data, request)
        _restore_other_directories(data, request, [f"--store={root}" for root in store.reader.roots])
    if doubt:
        message = f"a description of {name} is lost; `spore runs` lists the snapshots that have no name"
        raise CommandError(message, code=Code.DATA_DAMAGED)


def _hold(request: _Request, to: str | None, label: str) -> None:
    name = request.name
    at, node, snapshot = request.choice
    with _node_of(request.directory, to, name) as data:
        if at is not None or node:
            snapshot = matching(name, ask(data, "snapshots", name=name), at, node)[0]["snapshot"]
        facts = ask(data, "hold", name=name, label=label, snapshot=snapshot)
    print_result(facts, request.as_json, f"snapshot {facts['snapshot']} of {facts['name']} is held as {facts['label']}")
    if not facts["confirmed"]:
        message = "too few holders have confirmed the hold, so the snapshot may still be pruned; see `spore peers`"
        raise CommandError(message, code=Code.PEER_UNREACHABLE)


def _roll_back(request: _Request, to: str | None, snapshot: str, restores: bool) -> None:
    with _node_of(request.directory, to, request.name, rolls_back=True) as data:
        facts = ask(data, "rollback", name=request.name, snapshot=snapshot)
        if restores:
            _restore(data, request)
    if not (restores and request.as_json):
        start = facts["checkpoint"] or f"snapshot {facts['snapshot']}"
        print_result(facts, request.as_json, f"the next attempt of {facts['name']} continues from {start}")


def _restore(data: Path, request: _Request) -> None:
    saves = RunSaves(data, request.name, request.directory)
    selection = request.selection
    _report(saves.restore(request.target, *request.choice, request.keep_extra, print_warning, selection), request)


def _follow(request: _Request, to: str | None, has_path: bool) -> None:
    directory = request.directory
    pattern = short_name(request.name)
    if not has_path and is_glob(pattern):
        raise CommandError("name the PATH that gets a subdirectory for each match", EXIT_USAGE)
    selection = request.selection
    say = lru_cache(WARNINGS_MAX)(print_note)
    warn = lru_cache(WARNINGS_MAX)(print_warning)

    def restore_one(match: str, target: Path) -> Restored:
        saves = RunSaves(data, match, directory)
        return saves.restore(target, *request.choice, request.keep_extra, warn, selection, follows=True)

    def stop(number: int, frame: object) -> None:
        signal.signal(number, signal.SIG_IGN)  # `timeout` signals both the command and its group
        raise KeyboardInterrupt

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    source = nullcontext((directory, lambda: None)) if to is None else following(directory, to, pattern, say)
    with suppress(KeyboardInterrupt), source as (data, refresh):
        Follower(data, pattern, request.target, restore_one, _print_restored, say, warn).run(refresh)


def _report(result: Restored, request: _Request) -> None:
    if request.as_json:
        print_json(asdict(result) | {"path": str(request.target)})
    else:
        _print_restored(result, request.target)
    result.require_whole(print_warning)


def _print_restored(result: Restored, target: Path) -> None:
    amount = f"{counted(result.files, 'file')}, {in_bytes(result.bytes)}"
    source = f"as on {plain(result.node)} at {moment(result.time)}"
    print(f"{target}  {amount}, {source}; read {in_bytes(result.fetched_bytes)}", flush=True)
    if result.set_aside:
        moved = plain(listed(result.set_aside, NAMED_MAX))
        print(f"moved to {result.aside}, which is not protected: {moved}", flush=True)


def _restore_other_directories(data: Path, request: _Request, options: list[str]) -> None:
    """Add a run's saves from outside its directories to a whole restore of its current snapshot, the newest first.

    For its further directories, and after any other restore for those saves, print commands with the user's `options`.
    """
    name = short_name(request.name)
    prefix = name + DIRECTORY
    is_whole = request.choice == Choice() and not request.only
    rows = [row for row in ask(data, "watches", only=f"watch/{name}") if row["snapshots"]]
    trainings = {row["name"]: Line.parse(row["command"]).training for row in rows}
    for row in sorted(rows, key=lambda row: -row["time"]):
        if not row["name"].startswith(prefix):
            continue
        is_current = trainings[row["name"]] == trainings.get(name, 0)  # `--fresh` begins another
        if is_whole and is_current and OUTSIDE in row["name"]:
            restore_outside(data, row["name"], request.target, print_note)
        else:
            folder = row["name"].removeprefix(prefix)
            path = f"./{folder}" if folder.startswith("-") else folder
            line = shell.command("spore", "restore", row["name"], path, *options)
            print_note(f"the run also has {row['path']}; restore it with: {line}")


def parse_moment(text: str | None) -> float | None:
    """Parse a time in ISO 8601 (local unless it has an offset), or a duration before now."""
    if text is None:
        return None
    try:
        stated = datetime.fromisoformat(text)
    except ValueError:
        try:
            return time.time() - SECONDS.convert(text.removesuffix("ago").strip(), None, None)
        except click.BadParameter:
            message = f"--at {text!r} is not a time; write '2026-03-01 14:30', or 2h for two hours ago"
            raise CommandError(message, EXIT_USAGE) from None
    return stated.timestamp() + (0 if stated.microsecond else 0.9999)  # --list shows whole seconds


def _print_snapshots(rows: list[Fields]) -> None:
    cells = [
        (
            *(row["snapshot"], moment(row["time"]), row["node"], f"{row['files']:,}", in_bytes(row["bytes"])),
            *(row["checkpoint"], row["copies"], _state(row), _reason(row)),
        )
        for row in rows
    ]
    headings = ["id", "time", "node", "files", "size", "checkpoint", "remote", "state", "kept"]
    print_table(headings, cells, right=["files", "size", "remote"], spare=["files", "node", "remote", "size"])


def _state(row: dict[str, Any]) -> str:
    if not row["available"]:
        return "unavailable"
    if row.get("rule") == "retired":
        return "retired"
    return "durable" if row["durable"] else "not durable"


def _reason(row: dict[str, Any]) -> str:
    reason, until = row.get("kept", ""), row.get("kept_until")
    return f"{reason}, until {moment(until)}" if until else str(reason)
