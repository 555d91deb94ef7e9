"""`--to` of `runs`, `logs` and `restore`: reads the runs in a bucket, with no agent and no right to write."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any

from node.backup.streams.targets import BucketTarget
from node.base.ipc import runs
from node.base.ipc.client import ask
from node.base.ipc.errors import CommandError
from node.base.render.text import print_note, print_warning
from node.commands.without_agent.bucket import BucketView
from node.commands.without_agent.requests import serving
from node.objectstore.bucket import Bucket
from node.objectstore.locations import OWN_FOLDER, directory_in
from node.objectstore.values import Info
from node.run.agent.bucket import (
    LEASES,
    POLL_SECONDS,
    BucketLease,
    DamagedLeaseError,
    bucket_at,
    directory_streams,
    roots_with_trash,
    run_names,
)
from node.run.logs import print_log
from protocol import shell
from protocol.errors import Code, SporeError
from protocol.streams.summary import output_stream, short_name, stream_of
lazy from node.commands.restore.retired import kept_snapshots, retired_snapshots
lazy from node.commands.restore.workflow import advice_on_damage

REFRESH_SECONDS = 10.0  # for `logs --follow`; each refresh reads the lease, and lists one stream
IDLE_SECONDS_MAX = 3600.0  # between two reads of a followed run whose lease does not change

Row = dict[str, Any]


@contextmanager
def _opened(data: Path, url: str, run: str = "") -> Iterator[tuple[Bucket, BucketView, Path]]:
    """Yield a bucket, its view, and a stand-in for the data directory. The view has this machine's trash of a `run`."""
    with bucket_at(url, data) as bucket:
        view = BucketView(BucketTarget(bucket), roots_with_trash(data, run))
        view.load()
        with serving(view) as served:
            yield bucket, view, served


def _lease_fields(bucket: Bucket, run: str) -> Row:
    """Return the state, node and exit code in a run's lease, or {} if the bucket has no such run."""
    try:
        return BucketLease(bucket, run, print_note).run_fields()
    except DamagedLeaseError as error:
        print_warning(str(error))
        return {"name": run}


@contextmanager
def reading_run(data: Path, url: str, name: str, needs_current: bool = False) -> Iterator[Path]:
    """Yield a directory that answers a restore's requests for a run. Raises CommandError.

    With `needs_current`, an older snapshot must not pass for the current one.
    """
    name = short_name(name)
    run = runs.require_run_name(name.partition(runs.DIRECTORY)[0])
    with _opened(data, url, run) as (bucket, view, served):
        view.read({stream_of(name), *directory_streams(bucket, run)})
        kept = kept_snapshots(served, name)
        damages = view.damages()
        if needs_current and name in damages:
            older = [row["snapshot"] for row in kept if row["available"]]
            raise CommandError(f"{damages[name]}; {advice_on_damage(older)}", code=Code.UNAVAILABLE)
        for damage in damages.values():
            print_warning(damage)
        if not (kept or retired_snapshots(served, name, print_note)):
            raise CommandError(f"{url} has no snapshot of {name}; check the name and the URL", code=Code.NOT_FOUND)
        lost = view.damaged_controls(stream_of(name))
        for key in lost:
            print_warning(f"a hold or rollback of {name} cannot be read: {key}")
        yield served
        if needs_current and lost:
            message = f"this may not be the current snapshot of {name}, because a rollback may be lost; see --list"
            raise CommandError(message, code=Code.DATA_DAMAGED)


def runs_in(data: Path, url: str, name: str | None, rows_of: Callable[[Path, str | None], list[Row]]) -> list[Row]:
    """Return the rows of `spore runs`, or only that of the run `name`, with the leases' states. Raises CommandError."""
    with _opened(data, url, name or "") as (bucket, view, served):
        names = run_names(bucket) if name is None else [runs.require_run_name(name)]
        leases = view.threads.map(partial(_lease_fields, bucket), names)
        view.read(map(stream_of, names))
        fields = dict(zip(names, leases, strict=True))
        for damage in view.damages().values():
            print_warning(damage)
        if name is not None and not ask(served, "runs"):
            raise _no_such_run_error(url, name)
        return [row | fields[row["name"]] for row in rows_of(served, name)]


def print_log_in(data: Path, url: str, run: str, host: int, lines: int, follow: bool) -> None:
    """Print a run's output from a bucket, like `print_log`. Raises CommandError."""
    with _opened(data, url) as (bucket, view, served):
        due = 0.0

        def refresh() -> None:
            nonlocal due
            if time.monotonic() >= due:
                fields = _lease_fields(bucket, run)  # first, so that a finished run has all its output
                if not fields:
                    raise _no_such_run_error(url, run)
                view.state = fields.get("state", runs.FINISHED)
                view.read([output_stream(run, host)])
                due = time.monotonic() + REFRESH_SECONDS

        runs.require_run_name(run)
        refresh()
        print_log(served, run, host, lines, follow, refresh)


@contextmanager
def following(
    data: Path, url: str, pattern: str, say: Callable[[str], None]
) -> Iterator[tuple[Path, Callable[[], None]]]:
    """Yield a stand-in for the data directory, and a function that reads the runs that match a glob.

    A live run renews its lease, so one listing shows which runs to read. The others are read ever less often.
    """
    seen: dict[str, tuple[Info, float]] = {}  # each run's lease, and since when it has been so
    due_at: dict[str, float] = {}

    def survey(run: str) -> None:
        try:
            for stream in directory_streams(bucket, run):
                view.survey(stream)
        except SporeError as error:
            say(f"warning: {run} cannot be read: {error}")

    def refresh() -> None:
        now = time.monotonic()
        due = []
        for info in bucket.objects(prefix):
            run = info.key.removeprefix(prefix).removesuffix(".json")
            if run not in seen or seen[run][0] != info:
                seen[run] = (info, now)
                due_at[run] = now
            if now >= due_at[run] and fnmatchcase(run, pattern.partition("/")[0]):
                due_at[run] = now + min(IDLE_SECONDS_MAX, (now - seen[run][1]) / 2)
                due += [run]
        if list(view.threads.map(survey, due)):
            view.load()
            for damage in view.damages().values():
                say(f"warning: {damage}")

    while (root := directory_in(url)) and not os.path.isdir(root / OWN_FOLDER):
        say(f"{root} has no runs yet, or is not mounted; waiting")
        time.sleep(POLL_SECONDS)
    with _opened(data, url) as (bucket, view, served):
        run_names(bucket)  # fail now if the bucket or the credentials are wrong
        prefix = bucket.location.key(LEASES)
        yield served, refresh


def _no_such_run_error(url: str, name: str) -> CommandError:
    listing = shell.command("spore", "runs", "--to", url)
    return CommandError(f"{url} has no run {name}; `{listing}` lists its runs", code=Code.NOT_FOUND)
