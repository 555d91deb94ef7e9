"""`spore put`: submit files, directories or standard input to the agent."""

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.base.render.text import (
    LISTED_MAX,
    counted,
    in_bytes,
    in_time,
    print_json,
    print_note,
    print_plain,
    print_table,
    short,
)
from node.cli.options import SECONDS, command
from node.commands.workflows.progress import Position, ProgressLine, ReplicationProgress, watching
from protocol.multimap import grouped
lazy from node.commands.workflows.artifact_names import name_sources
lazy from node.commands.workflows.put.directories import MustSend, put_as_snapshot
lazy from node.commands.workflows.put.pipeline import Pipeline, Tally, Terms
lazy from node.commands.workflows.put.sources import Source


# JSON: Put
# JSON with `FILE FILE...`: list[Put]
@command("spore put models/best.pth", "spore put checkpoint-500 --kind checkpoint --wait 2", wide=True)
@click.argument("files", metavar="FILE…", nargs=-1, required=True)
@click.option("--kind", metavar="K", help="The artifact's kind (default: by the hosts file, or file).")
@click.option("--name", metavar="N", help="The name within the kind (default: the file's name).")
@click.option("--folder", is_flag=True, help="Read standard input as a tar archive of a directory.")
@click.option("--wait", "copies", metavar="K", type=click.IntRange(min=0), default=0, help="Wait for K remote copies.")
@click.option(
    "--domains", metavar="D", type=click.IntRange(min=0), default=0, help="With --wait: across D failure domains."
)
@click.option("--timeout", metavar="S", type=SECONDS, default=0.0, help="Stop waiting after S (default: never).")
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
    command returns once spore has its own copy on this node's disk. With --wait K, it returns once K other nodes have
    confirmed their copies too. Replacing an artifact that was put from another path needs --name.
    """
    if (domains or timeout) and not copies:
        raise CommandError("--domains and --timeout apply only to waiting; give --wait K with them", EXIT_USAGE)
    if folder and files != ("-",):
        raise CommandError("--folder is for standard input; a directory on disk is detected automatically", EXIT_USAGE)
    sources = [replace(source, folder=folder) for source in name_sources(files, kind, name, directory)]
    started = time.monotonic()
    outcomes = _put_all(directory, Terms(copies, domains, timeout), sources)
    answers = [outcome for outcome in outcomes if isinstance(outcome, dict)]
    if not as_json:
        _print(answers, time.monotonic() - started)
    elif len(sources) > 1:
        print_json(answers)
    elif answers:
        print_json(answers[0])
    for warning in dict.fromkeys(answer["warning"] for answer in answers if "warning" in answer):
        print_note(warning)
    _fail([(s, o) for s, o in zip(sources, outcomes, strict=True) if isinstance(o, CommandError)])


def _put_all(directory: Path, terms: Terms, sources: list[Source]) -> list[dict[str, Any] | CommandError]:
    line = ProgressLine("put")
    display = _Display(terms, line)
    with watching(directory, line, display.ask):
        stored = []
        one_by_one = len(sources) == 1 or not terms.wait_copies  # no source may wait for another one's copies
        for source in sources:
            display.tally.oldest = source
            stored.append(put_as_snapshot(directory, terms, source) if one_by_one else MustSend())
        others = [source for source, outcome in zip(sources, stored, strict=True) if isinstance(outcome, MustSend)]
        pipeline = Pipeline(directory, terms, others, display.look)
        display.tally = pipeline.tally
        pipeline.run()
    sent = (pipeline.outcomes[index] for index in range(len(others)))
    return [_with_reason(next(sent), each.why_archive) if isinstance(each, MustSend) else each for each in stored]


def _with_reason(outcome: dict[str, Any] | CommandError, why_archive: str) -> dict[str, Any] | CommandError:
    return {**outcome, "why_archive": why_archive} if why_archive and isinstance(outcome, dict) else outcome


class _Display:
    """The progress line: bytes for one file, a file count for many, and replication progress with `--wait`."""

    def __init__(self, terms: Terms, line: ProgressLine) -> None:
        self._terms, self._line = terms, line
        self._waiting = Position(0)
        self.tally = Tally(0)

    def look(self, tally: Tally) -> None:
        self._line.show(self._position(tally))

    def ask(self, client: Client) -> Position:
        """Ask the agent why the oldest pending put has not finished. Runs in the polling thread."""
        if source := self.tally.oldest:
            self._waiting = self._ask_progress(client, source)
        return self._position(self.tally)

    def _ask_progress(self, client: Client, source: Source) -> Position:
        status = client.ask("status")
        if waits_seconds := status["wal"]["waits_seconds"]:
            return Position(0, why=f"the agent's write-ahead log is full: waiting {in_time(waits_seconds)}")
        if not (copies := self._terms.wait_copies):
            return Position(0)
        for name in (f"{source.kind}/{source.name}", f"{source.kind}/{status['node']}/{source.name}"):
            with suppress(AgentResponseError):  # not accepted yet, or its kind uses the other form of name
                position = ReplicationProgress(name, copies)(client)
                return replace(position, why=f"{source.name}: {position.why}")
        return Position(0)

    def _position(self, tally: Tally) -> Position:
        if tally.files > 1:
            return Position(tally.answered, tally.files, "files", self._waiting.why)
        if self._waiting.total and tally.read_bytes >= tally.total_bytes:
            return self._waiting
        return Position(tally.read_bytes, tally.total_bytes, why=self._waiting.why)


def _print(answers: list[dict[str, Any]], seconds: float) -> None:
    count = len(answers)
    if count > LISTED_MAX:
        size = sum(answer["size"] for answer in answers)
        rate = count / seconds if seconds > 0 else 0
        print(f"{counted(count, 'file')}, {in_bytes(size)}, in {in_time(seconds)} ({rate:,.0f} files/s)")
    elif answers:
        rows = [(a["name"], in_bytes(a["size"]), a["copies"], short(a["digest"])) for a in answers]
        print_table(["name", "size", "copies", "digest"], rows, right=["size", "copies"], spare=["digest"])
        for answer in answers:
            if "why_archive" in answer:
                print_plain(f"{answer['name']} is an archive, not a snapshot: {answer['why_archive']}")


def _fail(failed: list[tuple[Source, CommandError]]) -> None:
    """Report each distinct error once, because ten thousand files may fail for the same reason."""
    groups = grouped(failed, lambda failure: failure[1].message)
    for number, ((source, error), *same) in enumerate(groups.values(), 1):
        where = "" if str(source) in error.message else f"{source}: "
        message = where + error.message + f" (and so for {counted(len(same), 'more file')})" * bool(same)
        if number == len(groups):
            raise CommandError(message, max(each.exit_code for _, each in failed), code=error.code)
        click.echo(f"spore: {message} [{error.code}]", err=True)
