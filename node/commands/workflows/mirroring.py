"""Starts, stops and runs mirrors, fetches and sends. The results are the rows that `--json` prints."""

import gc
import os
import shlex
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from node.base.host.polling import poll_until
from node.base.ipc.client import ask
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.base.render.text import Fields
from node.commands.workflows.background import agent_at, is_laptop
from node.commands.workflows.errors import read_limit, row_code
from node.commands.workflows.live_mirror import mirror_of, statuses
from node.commands.workflows.mirror_output import note
from node.commands.workflows.progress import REDRAW_SECONDS, Position, ProgressLine, updating
from node.copying.mirror.addresses import Address, read_address
from node.copying.mirror.connection import connect, paced
from node.copying.mirror.destination import DestinationSync, listed, warnings_of
from node.copying.mirror.endpoint.access import login_access
from node.copying.mirror.endpoint.channel import Channel, ChannelBrokenError, EndpointError, Head, reason
from node.copying.mirror.endpoint.destination import A_LINK, Destination
from node.copying.mirror.endpoint.receiver import Receiver
from node.copying.mirror.endpoint.sender import Outcome, SyncOptions
from node.copying.mirror.endpoint.tree import LINK_LEAVES
from node.copying.mirror.errors import MirrorError, first_skip_reason, mirror_reason
from node.copying.mirror.plans import Plan, local_path, source_path
from node.copying.mirror.registry import Registered, folders_of, register, registered
from protocol import shell
from protocol.errors import Code, Reason, code_of
lazy from node.commands.workflows.bucket_mounts import task_pairs
lazy from node.copying.mirror.runs import SERIES, VERSIONS, Selection, send_groups
lazy from node.copying.mirror.targets import recipients
lazy from node.copying.mirror.task_files import read_envs, with_osmo
lazy from node.copying.mirror.wandb_artifacts import artifact_warnings

REACTION_SECONDS = 30.0  # for a mirror's process to react to a stop or pause request
LOGGED_SECONDS = 30.0  # between progress lines when stderr is not a terminal
CONNECTIONS_MAX = 4  # connections per target in one send; sshd drops the eleventh concurrent login


class MirrorResult(NamedTuple):
    destinations: list[Fields] | None = None  # after a single pass
    unsupported_mounts: int = 0
    background: Fields | None = None  # the status of a mirror that was started in the background


@contextmanager
def _command_errors() -> Iterator[None]:
    gc.set_threshold(100_000)  # a batch allocates many objects and no reference cycles
    try:
        yield
    except EndpointError as error:
        raise CommandError(str(error), EXIT_USAGE, code=mirror_reason(error).code) from None
    except ChannelBrokenError as error:
        raise CommandError(f"{error}; run it again to resume", code=mirror_reason(error).code) from None
    except BrokenPipeError:
        raise
    except OSError as error:
        message = f"{error.filename or 'a file'} cannot be used: {reason(error)}"
        raise CommandError(message, code=code_of(error)) from None


@_command_errors()
def run_mirror(once: bool, dry: bool, take_over: bool, as_json: bool, **options: Any) -> MirrorResult:
    """Synchronize once, start a mirror in the background, or run one in this process until it is stopped."""
    plan, unsupported_count = _plan(dry, **options)
    if plan.background and once:
        raise MirrorError("--once cannot be combined with --background")
    if as_json and not (once or dry or plan.background):
        raise MirrorError("--json needs --once, --dry-run or --background; `spore mirrors --json` shows a live mirror")
    once = once or not plan.pairs  # a task may have only outputs
    mirror = mirror_of(plan, dry, take_over)
    _require_agent(mirror.addresses, Path(plan.directory))
    destinations = mirror.new_destinations()
    if not (once or dry):
        start = _start_in_background if plan.background else _run_in_foreground
        return MirrorResult(background=start(plan, take_over))
    if unmatched := mirror.unmatched():
        raise CommandError(f"no node matches {unmatched[0]}; `spore peers` lists them", code=Code.UNKNOWN_NODE)
    explains_slashes = dry and not options["task"]
    for source in mirror.sources:
        if explains_slashes and not source.tree.only:
            how = "with a slash, the contents of" if source.typed.endswith("/") else "without a slash, the directory"
            note(f"as with rsync: {how} {source.typed} will be copied into the destination")
    _run_once([[destination] for destination in destinations], "mirror")
    return MirrorResult([destination.facts(None) for destination in destinations], unsupported_count)


def _plan(
    dry: bool,
    places: Sequence[str],
    task: Path | None,
    envs: Sequence[str],
    configure: bool,
    osmo: Path | None,
    limit: str | None,
    ssh: str,
    directory: Path,
    **stated: Any,
) -> tuple[Plan, int]:
    """Build a mirror's configuration from the options. Also count the unsupported mounts of a SkyPilot task."""
    unsupported: list[str] = []
    notes: list[str] = []
    if task:
        hosts = [place.removesuffix(":") for place in places]
        if any(read_address(f"{host}:").path for host in hosts):
            raise MirrorError("with --task the paths come from the task; pass only NODE, GLOB or USER@HOST")
        pairs, unsupported = task_pairs(task, hosts, read_envs(envs), directory, dry, configure, stated["excludes"])
        note("unlike SkyPilot, spore propagates deletions of local files, and ~ on a node means its workspace")
    elif envs or configure:
        raise MirrorError("--env and --configure apply to a SkyPilot task; pass --task too")
    elif len(places) < 2:
        raise MirrorError("missing destination; use `spore mirror SRC NODE:PATH`")
    else:
        pairs = {source_path(places[0]): list(places[1:])}
    plan = Plan(pairs, str(directory.absolute()), ssh=_ssh_command(ssh))
    if osmo:
        plan, notes = with_osmo(plan, osmo)
    for message in (*unsupported, *notes):
        note(message)
    plan = plan._replace(**{name: value for name, value in stated.items() if value is not None})
    if limit:
        plan = plan._replace(bytes_per_second=read_limit(limit))
    return plan, len(unsupported)


def _run_in_foreground(plan: Plan, take_over: bool) -> None:
    """Run a mirror in this process until a signal stops it."""
    mirror, lock = register(plan)
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    try:
        with suppress(KeyboardInterrupt):
            has_started = False
            for status in statuses(mirror, take_over):
                if not has_started:  # a later rejection does not end the mirror
                    has_started = _has_started(status)
    finally:
        mirror.remove()
        lock.close()


def _start_in_background(plan: Plan, take_over: bool) -> Fields:
    """Start a mirror's own process, and return its status once it has tried every destination."""
    mirror, lock = register(plan)
    mirror.start(lock, take_over)
    line = ProgressLine("first copy")
    try:
        while not _has_started(status := mirror.status()):
            line.show(Position(sum(row["bytes"] for row in status.get("destinations", ()))))
            if not mirror.is_running():
                log = mirror.log.read_text()[-300:]
                raise CommandError(f"the mirror exited during startup: {log}", code=Code.STARTUP_FAILED)
            time.sleep(REDRAW_SECONDS)
    except CommandError:
        _stop(mirror)
        raise
    except KeyboardInterrupt:
        note("the mirror continues in the background")
    finally:
        line.clear()
    return _status(mirror)


def _has_started(status: Fields) -> bool:
    """Return whether every destination has been tried. Raises CommandError if all of them reject the mirror."""
    states = {row["state"] for row in status.get("destinations", ())}
    if states == {"refused"}:
        first = status["destinations"][0]
        raise CommandError("{host}: {why}".format(**first), EXIT_USAGE, code=row_code(first, Code.PEER_REJECTED))
    return bool(status) and not states & {"connecting", "sending"}


@_command_errors()
def run_mirrors(action: str | None, names: Sequence[str], directory: Path) -> tuple[list[Fields], list[Fields]]:
    """Stop, pause or resume mirrors if asked. Return the status of each mirror and automatic delivery target."""
    folders = folders_of(directory)
    known = {mirror.name: mirror for mirror in registered(*folders)}
    if unknown := [name for name in names if name not in known]:
        message = f"there is no mirror {unknown[0]}; there are: {', '.join(known) or 'none'}"
        raise CommandError(message, code=Code.NOT_FOUND)
    if action == "stop" and not names and len(known) > 1:
        raise MirrorError(f"name the mirror to stop: {', '.join(known)}")
    if action == "resume" and is_laptop(directory):
        agent_at(directory)
    for name in names or known:
        if action == "stop":
            _stop(known[name])
        elif action:
            _pause(known[name], paused=action == "pause")
    targets = []
    with suppress(CommandError):
        targets = ask(directory, "targets")
    return [_status(mirror) for mirror in registered(*folders)], targets


def _stop(mirror: Registered) -> None:
    mirror.file.unlink(missing_ok=True)
    _await(mirror, "stopped")
    mirror.remove()


def _pause(mirror: Registered, paused: bool) -> None:
    if paused:
        mirror.paused.touch()
    else:
        mirror.paused.unlink(missing_ok=True)
        if lock := mirror.lock():
            mirror.start(lock)
    _await(mirror, "paused" if paused else "running")


def _await(mirror: Registered, state: str) -> None:
    def has_reacted() -> bool:
        return not mirror.is_running() or mirror.status().get("state") == state

    if not poll_until(has_reacted, REACTION_SECONDS, REDRAW_SECONDS):
        message = f"process {mirror.status().get('pid')} of the mirror {mirror.name} does not respond"
        raise CommandError(message, code=Code.TIMEOUT)


def _status(mirror: Registered) -> Fields:
    row: Fields = {"name": mirror.name, "state": "running", "pid": None, "notes": [], "destinations": []}
    resume = shell.command("spore", "mirrors", "resume", mirror.name)
    ended = {"state": "ended", "notes": [f"its process has exited; `{resume}` restarts it"]}
    return row | (mirror.status() if mirror.is_running() else ended)


@_command_errors()
def run_fetch(
    remote: str,
    local: str,
    dry: bool,
    excludes: Sequence[str],
    follow_links: bool,
    ssh: str,
    python: str,
    directory: Path,
) -> Fields:
    """Copy a remote path to this machine, and return the same result fields as a mirror does for a destination."""
    address = read_address(remote, _ssh_command(ssh), python)
    if address.is_glob:
        raise MirrorError(f"{address.host} may match several nodes; name one")
    _require_agent([address], directory)
    began = time.monotonic()
    with connect(address, directory) as channel:
        offer = _request_files(channel, address, dry, excludes, follow_links)
        remote_fields = {key: offer[key] for key in ("source", "name", "file", "mode")}
        local_fields = {"path": local_path(local), "who": address.host, "dry": dry}
        destination = Destination(remote_fields | local_fields, login_access())
        receiver = Receiver(channel, destination)
        with _progress("fetch", lambda: [receiver.batch]):
            summary = receiver.serve()

    why = first_skip_reason(summary["left"])
    if not (why or summary["files"]):
        cause = "the source is empty, or all is excluded" if excludes else "the source is empty"
        why = Reason(Code.FILE_MISSING, cause)
    warned_paths = {} if dry else destination.warnings | dict.fromkeys(_dangling(destination), LINK_LEAVES)
    warnings = warnings_of(warned_paths) + artifact_warnings(offer["source"], destination.root, destination.index.rows)
    return {
        "source": f"{address.host}:{offer['source']}",
        "host": "",
        "path": destination.path,
        "state": "behind" if why else "equal",
        "why": why,
        "files": summary["files"],
        "ignored": summary["ignored"],
        "pending": len(summary["left"]),
        "bytes": channel.moved_bytes,
        "bytes_per_second": round(channel.moved_bytes / (time.monotonic() - began)),
        "state_directory": destination.state_path,
        "changed_at": time.time() if summary["changes"] and not dry else None,
        "warnings": warnings,
        **listed(Outcome(summary["changes"], summary["kept"], summary["left"])),
    }


def _request_files(channel: Channel, address: Address, dry: bool, excludes: Sequence[str], follow_links: bool) -> Head:
    request = {"do": "send", "path": address.path, "dry": dry, "excludes": excludes, "follow": follow_links}
    offer = channel.open(request)
    if offer.get("unmatched"):
        raise MirrorError(f"nothing matches {address}; check the pattern", Code.FILE_MISSING)
    if offer["name"] not in {"", os.path.basename(address.path)} - {".."}:
        raise MirrorError(f"{address.host} offered a different file than the one requested")
    return offer


def _dangling(place: Destination) -> Iterator[str]:
    """Yield the fetched symlinks that lead nowhere on this machine."""
    for path, row in place.index.rows.items():
        if row.writer == place.writer and row.digest.startswith(A_LINK):
            link = os.path.join(place.root, path)
            if os.path.islink(link) and not os.path.exists(link):
                yield path


@_command_errors()
def run_send(
    runs: Sequence[str],
    to: Sequence[str],
    dry: bool,
    newest_only: bool | None,
    metadata_only: bool,
    runs_only: bool,
    follow_links: bool,
    limit: str | None,
    ssh: str,
    python: str,
    directory: Path,
) -> list[Fields]:
    """Copy runs and their metadata to each target once, and return a result for each copied directory."""
    if metadata_only and runs_only:
        raise MirrorError("--metadata-only cannot be combined with --runs-only")
    working_directory = Path.cwd()
    targets = recipients(to, directory, working_directory, _ssh_command(ssh))
    groups = send_groups(runs, working_directory)
    _require_agent([target.address for target in targets], directory)
    open_channel = partial(connect, directory=directory, pace=paced(read_limit(limit or None)))
    if not metadata_only and all(group.is_metadata for group in groups):
        note("no wandb run belongs to this sweep")

    destinations: dict[str, list[DestinationSync]] = {}
    for target in targets:
        # The command's options override the target's own settings.
        sends_runs, sends_metadata = target.runs, target.metadata
        if runs_only or metadata_only:
            sends_runs, sends_metadata = runs_only, metadata_only
        series = SERIES if newest_only else None
        if newest_only is None and target.latest_only:
            series = VERSIONS
        destinations[target.name] = [
            DestinationSync(
                Selection(group, names, series, target.depth_max, follow_links),
                "",
                target.place_of(group.there)._replace(python=python),
                SyncOptions(dry=dry),
                open_channel,
            )
            for group, names in groups.items()
            if (sends_metadata if group.is_metadata else sends_runs)
        ]
        if not destinations[target.name]:
            message = f"these options leave nothing to send to {target.name}"
            raise CommandError(message, code=Code.INVALID_REQUEST)

    # Each target gets its directories over several connections.
    queues = [syncs[first::CONNECTIONS_MAX] for syncs in destinations.values() for first in range(CONNECTIONS_MAX)]
    _run_once(queues, "send")
    rows = []
    for name, syncs in destinations.items():
        for sync in syncs:
            row: Fields = {"target": name, **sync.facts(None)}
            row["warnings"] = artifact_warnings(sync.tree.root, sync.tree.root, sync.tree.entries) + row["warnings"]
            rows.append(row)
    return rows


def _run_once(queues: list[list[DestinationSync]], label: str) -> None:
    """Sync each destination once, with a thread per queue, and scan the sources while the connections open."""
    destinations = [destination for queue in queues for destination in queue]
    threads = [threading.Thread(target=_sync_in_turn, args=[queue], daemon=True) for queue in queues]
    with _progress(label, lambda: [destination.sender for destination in destinations]):
        for thread in threads:
            thread.start()
        for destination in destinations:
            if not destination.scanned.is_set():
                destination.tree.scan()
                destination.scanned.set()
        for thread in threads:
            thread.join()


def _sync_in_turn(queue: list[DestinationSync]) -> None:
    for destination in queue:
        destination.once()


def _progress(label: str, bursts: Callable[[], Iterable[Any]]) -> AbstractContextManager[None]:
    line = ProgressLine(label, logged_seconds=LOGGED_SECONDS)

    def show(over: threading.Event) -> None:
        seen = set[Any]()
        over.wait(0 if os.isatty(2) else LOGGED_SECONDS)
        while not over.wait(REDRAW_SECONDS):
            seen.update(filter(None, bursts()))
            line.show(Position(sum(each.done_bytes for each in seen), sum(each.total_bytes for each in seen)))

    return updating(line, show)


def _require_agent(addresses: Iterable[Address], directory: Path) -> None:
    if not all(address.ssh for address in addresses):
        agent_at(directory)


def _ssh_command(command: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(command)) or ("ssh",)
    except ValueError as error:
        raise MirrorError(f"--ssh cannot be parsed: {error}") from None
