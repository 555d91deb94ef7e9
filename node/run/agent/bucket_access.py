"""`--to` of `restore --hold`, `--release` and `--rollback`: a temporary node that changes a run in its bucket.

The node never runs a scheduled backup, so it prunes nothing while the run may be live on another machine. It uploads
only holds, the result of a rollback, and their snapshots if only this machine has them.
"""

import secrets
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from node.agent.enrollment.data_directory import choose_default_folder
from node.base.host.atomic_files import make_node_folder
from node.base.ipc import runs
from node.base.ipc.address import default_folder
from node.base.ipc.client import Client, ask
from node.base.ipc.errors import CommandError, require_linux
from node.base.render.text import print_note, print_warning
from node.commands.restore.retired import retired_snapshots
from node.commands.workflows.background import ensure_agent
from node.commands.workflows.errors import row_code, usage_errors
from node.commands.workflows.lifecycle import stop_agent
from node.objectstore.locations import Location
from node.run.agent.bucket import (
    POLL_SECONDS,
    BucketLease,
    DamagedLeaseError,
    bucket_at,
    link_trash,
    prepare_node,
)
from protocol.errors import Code
from protocol.streams.summary import short_name, stream_of

DELETION_SECONDS = 150.0  # for another node to finish the deletion that it has announced


@contextmanager
def node_for_run(data: Path, url: str, name: str, rolls_back: bool = False) -> Iterator[Path]:
    """Yield the data directory of a started node that has read a run's records from the bucket. Raises CommandError.

    A caller that holds or releases a snapshot, or `rolls_back`, has succeeded only once the context has ended: its
    records are then in the bucket.
    """
    require_linux()
    run = runs.require_run_name(short_name(name))
    with bucket_at(url, data) as bucket, ExitStack() as stack:
        lease = BucketLease(bucket, run, print_note)
        with suppress(DamagedLeaseError):  # a change reads it again
            lease.read()  # fail now if the bucket or the credentials are wrong
        if rolls_back:
            stack.enter_context(lease.held_for_rollback())
        directory = stack.enter_context(_temporary_node(data, bucket.location, run))
        adopted = ask(directory, "adopt_stream", name=stream_of(run))
        for text in filter(None, [adopted["damage"], *adopted["warnings"]]):
            print_warning(text)
        if not (adopted["found"] or retired_snapshots(directory, run, print_note)):
            raise CommandError(f"{url} has no snapshot of {run}; check the name and the URL", code=Code.NOT_FOUND)
        if rolls_back:
            _ensure_lease(directory, run)
        yield directory
        _store_holds_and_lease(directory, run)


@contextmanager
def _temporary_node(data: Path, location: Location, run: str) -> Iterator[Path]:
    """Yield the data directory of a new node that reads a bucket. Afterwards, stop its agent and delete it."""
    if data == default_folder():
        data = choose_default_folder()
    with usage_errors(writing=data):
        make_node_folder(data / "runs")
        directory = Path(tempfile.mkdtemp(prefix=f".{run[:20]}-", dir=data / "runs"))
    with _cleanup_on_signals():
        try:
            prepare_node(directory, location, uploads=False)
            link_trash(directory, run)
            ensure_agent(directory)
            yield directory
        finally:
            with suppress(CommandError):
                stop_agent(directory, now=True)
            shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def _cleanup_on_signals() -> Iterator[None]:
    """Turn the first SIGTERM or SIGHUP into SystemExit, so that the caller's cleanup runs and stops the agent.

    The agent has its own session, and would outlive a kill of this process.
    """
    fatal = []
    if threading.current_thread() is threading.main_thread():  # no other thread may set a handler
        fatal = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) == signal.SIG_DFL]

    def set_handlers(handler: Callable[[int, object], None] | signal.Handlers) -> None:
        for number in fatal:
            signal.signal(number, handler)

    def exit_once(number: int, frame: object) -> None:
        set_handlers(signal.SIG_IGN)  # `timeout` signals both the command and its group
        raise SystemExit(128 + number)

    set_handlers(exit_once)
    try:
        yield
    finally:
        set_handlers(signal.SIG_DFL)


def _ensure_lease(directory: Path, run: str) -> None:
    """Give the node a lease record of the run, which an older release did not store in the bucket."""
    with Client(directory) as client:
        if not client.ask("run_state", run=run, timeout_seconds=POLL_SECONDS)["state"]:
            token = secrets.token_hex(8)
            client.ask("run_begin", run=run, token=token)
            client.ask("run_end", run=run, token=token, state=runs.STOPPED, exit_code=0)


def _store_holds_and_lease(directory: Path, run: str) -> None:
    """Upload the node's holds and lease to the bucket. Raises CommandError if a held snapshot may still be deleted.

    Another node may have announced a deletion before it saw a hold. This waits to see whether the snapshot survives.
    """
    until = time.monotonic() + DELETION_SECONDS
    while True:
        unsafe_holds = ask(directory, "adopt_stream", name=stream_of(run))["unsafe_holds"]
        if not unsafe_holds:
            return
        hold = unsafe_holds[0]
        code = row_code(hold, Code.NOT_FOUND)
        if code is not Code.IN_PROGRESS or time.monotonic() > until:
            raise CommandError(f"snapshot {hold['snapshot']} of {run} is not held: {hold['why']}", code=code)
        time.sleep(POLL_SECONDS)
