"""Turns the options of `spore transfer` into a job, and runs it in this process or watches other nodes run it."""

import json
import os
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path

from node.base.host.addresses import short_host_name
from node.base.ipc.errors import CommandError, NoAgentError
from node.base.render.text import print_note
from node.commands.workflows.errors import command_errors, read_limit, usage_errors
from node.commands.workflows.transfer_progress import Progress
from node.copying.bucket_jobs import local
from node.copying.bucket_jobs.job_status import ANSWER_SECONDS, RETURN_SECONDS, JobStatus
from node.copying.bucket_jobs.jobs import EVERYTHING, STOPPED, Failure, State, TransferError, TransferJob
from node.copying.bucket_jobs.reports import FILE_NAME, Report, order_to_retry, report_of
from node.copying.bucket_jobs.rpc_client import AgentRpc
from node.copying.bucket_jobs.runner import TRANSFER_ERRORS
from node.copying.mirror.addresses import read_address
from node.copying.mirror.endpoint.access import login_access
from node.copying.mirror.endpoint.channel import ChannelBrokenError, EndpointError, Head, reason
from node.objectstore.locations import Location, is_url, read_location, settings_of
from node.objectstore.opening import open_bucket
from node.objectstore.values import ANYTHING, BucketError, BucketUnusableError, RequestControl
from protocol import shell
from protocol.errors import Code, code_of
from storage import presence
lazy from node.copying.bucket_jobs.estimates import estimate

POLL_SECONDS = 0.1
STATISTICS_SECONDS = 5.0  # after the job ends, for the statistics of all nodes to arrive
DRY_RUN_FIELDS = (
    "source", "destination", "source_files", "source_bytes", "replaced_files", "failed_messages", "failures",
)  # fmt: skip
USAGE_ERRORS = (TransferError, EndpointError, BucketUnusableError)
Outcome = tuple[dict[str, State], list[Failure]]


@dataclass(frozen=True, slots=True)
class Options:
    places: tuple[str, ...]
    nodes: tuple[str, ...]
    artifacts: bool
    match: str
    dry: bool
    report: str | None
    retry: str | None
    overwrite: bool
    shared: bool
    background: bool
    limit: str | None
    streams: int | None
    patience: float
    endpoint: str
    region: str
    profile: str
    addressing: str | None
    storage_class: str
    encryption: str | None
    kms_key: str
    requester_pays: bool
    anonymous: bool
    directory: Path
    as_json: bool
    print_report: Callable[[TransferJob, Report, float], None]  # called with the duration, before the report is saved


def run_transfer(options: Options) -> None:
    try:
        with command_errors(BucketError), usage_errors(*USAGE_ERRORS, ValueError), ExitStack() as stack:
            _run(options, stack)
    except ChannelBrokenError:
        message = "the local agent has stopped; the nodes continue, and the same command shows their progress"
        raise NoAgentError(message) from None


def _run(options: Options, stack: ExitStack) -> None:
    order = _job(options)
    if order is None:
        print_note(f"nothing has failed in {options.retry}")
        return
    line = _connect(stack, options.directory, needed=order.artifacts or bool(order.nodes))
    node = line.node if line else short_host_name()
    location, facts = _locate(order.of_node(node).url, options, line, order.down)
    if options.report and not is_url(options.report) and not presence.is_dir(Path(options.report).absolute().parent):
        raise TransferError(f"the report cannot be written: there is no directory {Path(options.report).parent}")
    began = time.monotonic()
    if line is not None and order.nodes:
        order = _with_nodes(order, facts)
        if (outcome := _run_on_nodes(order, line, options)) is None:
            return
    else:
        outcome = _run_locally(order, node, location, line, options)
    _conclude(order, outcome, facts, options, line, time.monotonic() - began)


# --- options ---


def _job(options: Options) -> TransferJob | None:
    if options.retry and options.places:
        raise TransferError("--retry takes source and destination from its report; omit them")
    order = order_to_retry(_read(options.retry, options), options.retry) if options.retry else _new_job(options)
    if order is None:
        return None
    order = replace(
        order,
        nodes=tuple(glob.strip().lower() for each in options.nodes for glob in each.split(",")) or order.nodes,
        match=options.match or order.match,
        overwrite=options.overwrite or order.overwrite,
        shared=options.shared or order.shared,
        dry=options.dry,
        streams=options.streams or 0,
        patience_seconds=options.patience,
        limit=read_limit(options.limit) or 0,
    )
    try:
        re.compile(order.match)
    except re.error as error:
        raise TransferError(f"--match takes a regular expression, such as '\\.pt$'; this one has {error.msg}") from None
    if order.nodes and (settings_of(options) or options.anonymous):
        raise TransferError("nodes use the endpoint and credentials of their own agent and hosts file; set them there")
    if options.background and (not order.nodes or options.report or order.dry):
        raise TransferError("--background needs --nodes, and cannot be combined with --report or --dry-run")
    return order


def _new_job(options: Options) -> TransferJob:
    if len(options.places) != 2:
        raise TransferError("name one source and one destination, as in `spore transfer data s3://bucket/data`")
    source, destination = options.places
    is_download = is_url(source)
    if is_download == is_url(destination):
        raise TransferError("one side must be a bucket (s3://, gs://, az://), and the other must not")
    if options.artifacts:
        if is_download:
            raise TransferError(
                "--artifacts applies only to uploads; to ingest objects, download them to a watched directory"
            )
        return TransferJob(source, destination, artifacts=True)
    path, nodes = destination if is_download else source, tuple[str, ...]()
    if not path:
        raise TransferError("the directory name is empty; use . for the current directory")
    with suppress(EndpointError):
        if not os.path.lexists(path) and not (address := read_address(path)).ssh:
            path, nodes = address.path or ".", (address.host,)
    if not nodes and not path.startswith("~"):
        path = os.path.abspath(path) + "/" * (path.endswith("/") and path != "/")
    return TransferJob(source, path, nodes=nodes) if is_download else TransferJob(path, destination, nodes=nodes)


def _connect(stack: ExitStack, directory: Path, needed: bool) -> AgentRpc | None:
    """Connect to the local agent, which enforces rate limits. Return None if it is unavailable and not `needed`."""
    try:
        return stack.enter_context(closing(AgentRpc(directory)))
    except CommandError as error:
        if needed:
            raise
        if not isinstance(error, NoAgentError):
            print_note(f"this node's upload rate limits do not apply: {error.message}")
        return None


def _locate(url: str, options: Options, line: AgentRpc | None, down: bool = False) -> tuple[Location, Head]:
    """Resolve a bucket URL. Command-line options override the bucket's settings in the hosts file."""
    typed = read_location(url, options.endpoint, options.region, options.profile)
    typed = replace(typed, **settings_of(options) | settings_of(typed))
    if line is None:
        return typed, {}
    facts = line.ask("facts", url=url, down=down, endpoint=typed.endpoint, region=typed.region)
    return Location(**facts["location"] | settings_of(typed)), facts


def _with_nodes(order: TransferJob, facts: Head) -> TransferJob:
    known = facts["nodes"]
    matching: set[str] = set()
    for glob in order.nodes:
        if not (found := {node for node in known if fnmatchcase(node, glob)}):
            raise TransferError(f"no node matches {glob}; `spore peers` lists the names for --nodes")
        matching |= found
    nodes = tuple(sorted(matching))
    return replace(order, nodes=nodes, rates=tuple(known[node]["rate"] for node in nodes))


# --- running the job ---


def _run_locally(order: TransferJob, node: str, location: Location, line: AgentRpc | None, options: Options) -> Outcome:
    state = State()
    with ExitStack() as stack:
        progress = stack.enter_context(Progress(quiet=options.as_json or order.dry))
        try:
            way = stack.enter_context(local.prepared(order, node, location, login_access(), line, options.anonymous))
        except TRANSFER_ERRORS as error:
            if not options.report or isinstance(error, USAGE_ERRORS):
                raise
            return {node: state}, [Failure(EVERYTHING, reason(error), node)]
        threads = ThreadPoolExecutor(1, "pass")
        stack.callback(threads.shutdown, wait=False)
        work = threads.submit(local.run, way, node, state)
        with suppress(KeyboardInterrupt):
            while not wait([work], POLL_SECONDS).done:
                progress.show({node: state}, (node,))
        if not work.done():
            return {node: state}, [Failure(EVERYTHING, STOPPED, node)]
    ending = work.result()
    if isinstance(ending, BucketUnusableError | TransferError) and not state.chunks[-1].size_bytes:
        raise ending  # a usage error, not a transient failure
    return {node: state}, state.failures


def _run_on_nodes(order: TransferJob, line: AgentRpc, options: Options) -> Outcome | None:
    """Run the job on the nodes. If it was already running, run it again afterwards: its listing may be outdated."""
    place, standing, is_new = _submit(order, line)
    if options.background:
        print_note("the nodes have started; run the same command without --background to see their progress")
        return None
    earlier, failures = _watch(place, standing, line, options)
    if is_new or order.dry or any(failure.name == EVERYTHING for failure in failures):
        return earlier, failures
    place, standing, _ = _submit(order, line)
    states, failures = _watch(place, standing, line, options)
    for node, was in earlier.items():
        state = states.setdefault(node, State())
        state.chunks, state.kept = was.chunks + state.chunks, was.kept + state.kept
    return states, failures


def _submit(order: TransferJob, line: AgentRpc) -> tuple[str, JobStatus, bool]:
    placed = line.ask("order", order=order.plain())
    standing = JobStatus.read(line.ask("look", place=placed["place"]))
    if not placed["new"]:
        print_note(f"this transfer is already under way, started by {standing.order.who}")
    return placed["place"], standing, placed["new"]


def _watch(place: str, standing: JobStatus, line: AgentRpc, options: Options) -> Outcome:
    run = standing.order.run
    began = at_work = time.monotonic()
    silent: list[str] = []  # nodes that were stopped before they reported anything
    with Progress(quiet=options.as_json or options.dry) as progress:
        try:
            while not standing.order.ended:
                time.sleep(POLL_SECONDS)
                if (latest := JobStatus.read(line.ask("look", place=place))).order.run != run:
                    break
                standing, now = latest, time.monotonic()
                progress.show(standing.states, standing.alive)
                if standing.is_running() or (standing.silent() and now - began < ANSWER_SECONDS):
                    at_work = now
                elif now - at_work >= max(
                    RETURN_SECONDS * standing.is_awaited(), STATISTICS_SECONDS * standing.awaits_figures()
                ):
                    break
        except KeyboardInterrupt:
            print_note("stopping the nodes; the files already copied are kept")
            silent = standing.silent()
    # An interrupt may have left a partial message on the old connection.
    with closing(AgentRpc(options.directory)) as fresh:
        fresh.ask("end", place=place, run=run)
    failures = [failure for failure in standing.failures() if failure.node not in silent]
    stopped = Failure(EVERYTHING, STOPPED)
    if silent and stopped not in failures:
        failures.append(stopped)
    for node, why in standing.absent().items():
        if node not in silent and Failure(EVERYTHING, why, node) not in failures:
            print_note(f"other nodes took over the share of {node}: {why}")
    return dict(standing.states), failures


def _conclude(
    order: TransferJob, outcome: Outcome, facts: Head, options: Options, line: AgentRpc | None, seconds: float
) -> None:
    states, failures = outcome
    report = report_of(order, states, failures)
    if order.dry:
        report = {name: report[name] for name in DRY_RUN_FIELDS} | estimate(order, states, facts)
    ours = (sum(chunk.end_ms - chunk.start_ms for chunk in state.chunks) / 1000 for state in states.values())
    options.print_report(order, report, max([seconds, *ours]))  # the nodes may have started before this command
    written = _write(options.report, report, options, line) if options.report and not order.dry else ""
    if failures:
        again = f"`{_retry_command(written, options)}`" if written else "running it again"
        message = "some files cannot be copied" if order.dry else f"some files were not copied; {again} resumes"
        raise CommandError(message, code=Code.TRANSFER_FAILED)


# --- reports ---


def _retry_command(report: str, options: Options) -> str:
    """Return the retry command with the endpoint options. A report that set them could redirect the credentials."""
    stated = ((f"--{name.replace('_', '-')}", value) for name, value in settings_of(options).items())
    words = [word for pair in stated for word in pair if word is not True] + ["--anonymous"] * options.anonymous
    return shell.command("spore", "transfer", "--retry", report, *words)


def _read(origin: str, options: Options) -> bytes:
    if not is_url(origin):
        try:
            return (Path(origin) / FILE_NAME if os.path.isdir(origin) else Path(origin)).read_bytes()
        except OSError as error:
            raise TransferError(f"{origin} cannot be read: {error.strerror}") from None
    with ExitStack() as stack:
        line = _connect(stack, options.directory, needed=False)
        location = _locate(origin, options, line)[0]
        found = stack.enter_context(open_bucket(location)).get(_report_key(location))
    if found is None:
        raise TransferError(f"there is no report at {origin}")
    return found[1]


def _write(target: str, report: Report, options: Options, line: AgentRpc | None) -> str:
    """Write the report and return its location. If the upload fails, save it locally, so that it is not lost."""
    content, path = json.dumps(report, indent=2).encode() + b"\n", Path(target)
    if is_url(target):
        try:
            location = _locate(target, options, line)[0]
            key = _report_key(location)
            with open_bucket(location, RequestControl(patience_seconds=options.patience)) as bucket:
                bucket.put(key, content, ANYTHING)
            return location.url(key)
        except (BucketError, ValueError) as error:
            path = Path(f"result_all-{time.strftime('%Y%m%d-%H%M%S')}.json")
            path.write_bytes(content)
            message = f"the report is in {path}, because its upload failed: {error}"
            raise CommandError(message, code=Code.BUCKET_ERROR) from None
    path = path / FILE_NAME if presence.is_dir(path) or target.endswith("/") else path
    try:
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content)
    except OSError as error:
        raise CommandError(f"the report {path} cannot be written: {error.strerror}", code=code_of(error)) from None
    return str(path)


def _report_key(location: Location) -> str:
    return location.prefix if location.prefix.endswith(".json") else location.key(FILE_NAME)
