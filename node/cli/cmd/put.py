"""`spore put`: submit files, directories or standard input to the agent."""

from __future__ import annotations

import os
import time
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from node.cli.options import SECONDS, folder_option, json_option
from node.ipc.client import Client
from node.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.render.text import LISTED_MAX, counted, in_bytes, in_time, plain, print_json, print_table, short
from node.workflows.progress import Position, ProgressLine, watching
from protocol.errors import Code

if TYPE_CHECKING:  # keeps `spore --help` from importing these
    from node.workflows.put.pipeline import Pipeline, Tally, Terms
    from node.workflows.put.sources import Source
    from protocol.fleet import Fleet

HOSTS_FILE = "distributed_hosts.yaml"
FILES_LOOKED_AT = 100  # files of a directory that are matched to find its kind


@click.command()
@click.argument("files", metavar="FILE…", nargs=-1, required=True)
@click.option("--kind", metavar="K", help="The artifact's kind (default: by the globs in the hosts file).")
@click.option("--name", metavar="N", help="The name within the kind (default: the file's name).")
@click.option("--folder", is_flag=True, help="Read standard input as a tar archive of a directory.")
@click.option("--wait", "copies", metavar="K", type=click.IntRange(min=0), default=0, help="Wait for K remote copies.")
@click.option(
    "--domains", metavar="D", type=click.IntRange(min=0), default=0, help="With --wait: across D failure domains."
)
@click.option("--timeout", metavar="S", type=SECONDS, default=0.0, help="Stop waiting after S (default: never).")
@folder_option
@json_option
def put(
    files: tuple[str, ...],
    kind: str | None,
    name: str | None,
    folder: bool,
    copies: int,
    domains: int,
    timeout: float,
    directory: Path,
    as_json: bool,
) -> None:
    """Store files and start replicating them.

    FILE is a file, a directory, or - for standard input. A directory is one artifact and is replicated atomically. The
    command returns once spore has its own copy on this node's disk. With --wait K, it returns once K other stores have
    confirmed their copies too.
    """
    from node.workflows.put.pipeline import Terms

    if (domains or timeout) and not copies:
        raise CommandError("--domains and --timeout apply only to waiting; give --wait K with them", EXIT_USAGE)
    if folder and files != ("-",):
        raise CommandError("--folder is for standard input; a directory on disk is detected automatically", EXIT_USAGE)
    sources = [replace(source, folder=folder) for source in _sources(files, kind, name, directory)]
    started = time.monotonic()
    pipeline = _put_all(directory, Terms(copies, domains, timeout), sources)
    answers = [outcome for outcome in _in_order(pipeline) if isinstance(outcome, dict)]
    if as_json:
        print_json(answers if len(sources) > 1 else answers[0]) if answers or len(sources) > 1 else None
    else:
        _print(answers, time.monotonic() - started)
    _print_replaced([answer["replaced"] for answer in answers if answer.get("replaced")])
    _fail([(s, o) for s, o in zip(sources, _in_order(pipeline), strict=True) if isinstance(o, CommandError)])


def _in_order(pipeline: Pipeline) -> list[dict[str, Any] | CommandError]:
    return [pipeline.outcomes[index] for index in range(pipeline.tally.files)]


def _put_all(directory: Path, terms: Terms, sources: list[Source]) -> Pipeline:
    from node.workflows.put.pipeline import Pipeline

    line = ProgressLine("put")
    display = _Display(terms, line)
    pipeline = Pipeline(directory, terms, sources, display.look)
    display.tally = pipeline.tally
    try:
        with watching(directory, line, display.ask):
            pipeline.run()
    finally:
        line.clear()
    return pipeline


class _Display:
    """The progress line: bytes for one file, a file count for many, and replication progress with `--wait`."""

    def __init__(self, terms: Terms, line: ProgressLine) -> None:
        from node.workflows.put.pipeline import Tally

        self._terms, self._line = terms, line
        self._why = ""
        self.tally = Tally(0)

    def look(self, tally: Tally) -> None:
        self._line.show(self._position(tally))

    def ask(self, client: Client) -> Position:
        """Return the progress of the oldest unanswered put. Runs in the polling thread, on its own connection."""
        source = self.tally.oldest
        if source is not None:
            self._why = self._ask_why(client, source)
        return self._position(self.tally)

    def _ask_why(self, client: Client, source: Source) -> str:
        status = client.ask("status")
        waits_seconds = status.get("wal", {}).get("waits_seconds", 0)
        if waits_seconds:
            return f"the agent's WAL is full: waited {in_time(waits_seconds)} for its entries to be replicated"
        if not self._terms.wait_copies:
            return ""
        for name in (f"{source.kind}/{source.name}", f"{source.kind}/{status['node']}/{source.name}"):
            try:
                facts = client.ask("progress", name=name)
            except AgentResponseError:
                continue  # not accepted yet, or its kind uses the other form of name
            return f"{source.name}: {facts['copies']} of {self._terms.wait_copies} copies, {facts['why'] or 'waiting'}"
        return ""

    def _position(self, tally: Tally) -> Position:
        if tally.files == 1:
            return Position(tally.read_bytes, tally.total_bytes, why=self._why)
        return Position(tally.answered, tally.files, "files", self._why)


def _print(answers: list[dict[str, Any]], seconds: float) -> None:
    if 0 < len(answers) <= LISTED_MAX:
        rows = [(a["name"], in_bytes(a["size"]), a["copies"], short(a["digest"])) for a in answers]
        print_table(["name", "size", "copies", "digest"], rows, right=["size", "copies"], spare=["digest"])
    if len(answers) > LISTED_MAX:
        size = sum(answer["size"] for answer in answers)
        rate = len(answers) / seconds if seconds > 0 else 0
        print(f"{counted(len(answers), 'file')}, {in_bytes(size)}, in {in_time(seconds)} ({rate:,.0f} files/s)")


def _print_replaced(replaced: list[dict[str, Any]]) -> None:
    for each in replaced[:LISTED_MAX]:
        click.echo(f"spore: {plain(each['message'])}", err=True)
    if len(replaced) > LISTED_MAX:
        more = counted(len(replaced) - LISTED_MAX, "more file")
        click.echo(f"spore: {more} replaced a version from another source path; --json lists all", err=True)


def _fail(failed: list[tuple[Source, CommandError]]) -> None:
    """Report each distinct error once, because ten thousand files may fail for the same reason."""
    reasons: dict[str, list[Source]] = {}
    for source, problem in failed:
        reasons.setdefault(problem.message, []).append(source)
    sentences = []
    for message, sources in reasons.items():
        where = "" if str(sources[0]) in message else f"{sources[0]}: "
        others = " (also for {counted(len(sources) - 1, 'more file')})" if len(sources) > 1 else ""
        sentences.append(f"{where}{message}{others}")
    for message in sentences[:-1]:
        click.echo(f"spore: {message}", err=True)
    if sentences:
        raise CommandError(sentences[-1], max(problem.exit_code for _, problem in failed))


def _sources(files: tuple[str, ...], kind: str | None, name: str | None, directory: Path) -> list[Source]:
    from node.workflows.put.sources import Source

    if name is not None and len(files) > 1:
        raise CommandError("--name names one file; put the files one at a time, or omit --name", EXIT_USAGE)
    if "-" in files and name is None:
        raise CommandError("standard input has no name; give one with --name", EXIT_USAGE)
    fleet = None if kind is not None else _fleet(directory)
    sources = []
    for file in files:
        path = None if file == "-" else Path(file)
        named = name if name is not None else Path(file).absolute().name
        sources.append(Source(path, kind or _kind_of(path or Path(named), fleet), named))
    _refuse_namesakes(sources)
    return sources


def _fleet(directory: Path) -> Fleet:
    from node.config import ConfigError, load_fleet

    try:
        return load_fleet(directory / HOSTS_FILE)
    except ConfigError as error:
        first = str(error).splitlines()[0]
        raise CommandError(
            f"the kinds cannot be read ({first}); pass --kind", EXIT_USAGE, code=Code.INVALID_CONFIG
        ) from error


def _kind_of(path: Path, fleet: Fleet | None) -> str:
    """Return the first kind whose globs match the path or a suffix of it: `/mnt/run7/models/best.pth` is a model.

    A directory that matches no glob gets the kind of its files, if they all have the same one.
    """
    assert fleet is not None, "without --kind the fleet was loaded"
    kind = _matching(path, fleet)
    if kind is None and path.is_dir():
        files = (Path(at, name) for at, _, names in os.walk(path) for name in sorted(names))
        found = {_matching(file, fleet) for file in islice(files, FILES_LOOKED_AT)} - {None}
        kind = found.pop() if len(found) == 1 else None
    if kind is not None:
        return kind
    kinds = ", ".join(kind.name for kind in fleet.kinds)
    raise CommandError(
        f"no kind's globs match {path}; say which with --kind ({kinds})", EXIT_USAGE, code=Code.NO_MATCHING_KIND
    )


def _matching(path: Path, fleet: Fleet) -> str | None:
    kind = fleet.kind_of_end(str(path.absolute()))
    return kind.name if kind is not None else None


def _refuse_namesakes(sources: list[Source]) -> None:
    """Reject two files with the same name, which would silently become two versions of one artifact."""
    seen: dict[tuple[str, str], Source] = {}
    for source in sources:
        other = seen.setdefault((source.kind, source.name), source)
        if other is not source:
            raise CommandError(
                f"{other} and {source} would both be named {source.kind}/{source.name}; put each with its own --name",
                EXIT_USAGE,
            )
