"""Prints the output of a run, for `spore logs RUN`."""

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.base.ipc.runs import FINISHED, require_run_name
from node.base.render.text import moment, print_note
from protocol.errors import Code

POLL_SECONDS = 0.5
LAST_POLLS = 4  # after the run has finished, because its last output may arrive after that news
UNREADABLE_POLLS = 10  # before a follower reports a session, whose newest index may have arrived ahead of its text


def print_log(
    directory: Path, run: str, host: int, lines: int, follow: bool, refresh: Callable[[], object] = lambda: None
) -> None:
    """Print the last `lines` lines of one host, or all if that is negative. Raises CommandError.

    `follow` goes on until the run has finished, and calls `refresh` before each further request.
    """
    printer = _Printer(run, UNREADABLE_POLLS if follow else 1)
    with Client(directory) as client:
        log = client.ask("run_log", run=require_run_name(run), host=host, lines=lines)
        may_print_later = log["state"] not in ("", FINISHED)
        if not log["pieces"] and not (follow and may_print_later):
            raise CommandError(_why_no_output(run, host, log), code=Code.NOT_FOUND)
        if len(log["hosts"]) > 1:
            print_note(f"this is host {host} of {len(log['hosts'])}; --host selects another")
        printer.show(log["pieces"], with_unfinished=not follow)
        polls_left = LAST_POLLS if follow and log["state"] != FINISHED else 0
        while polls_left:
            time.sleep(POLL_SECONDS)
            refresh()
            after = {piece["session"]: piece["end"] for piece in log["pieces"]}
            log = client.ask("run_log", run=run, host=host, after=after)
            printer.show(log["pieces"], with_unfinished=False)
            polls_left = polls_left - 1 if log["state"] == FINISHED else LAST_POLLS
    printer.report_unreadable(log["pieces"], failures_min=1)
    if printer.unreadable_sessions and not follow:
        raise CommandError(f"some output of {run} could not be read; see `spore peers`", code=Code.UNAVAILABLE)


def _why_no_output(run: str, host: int, log: dict[str, Any]) -> str:
    """Explain an empty log: the user named the wrong host, the run has kept no output, or there is no such run."""
    if log["hosts"]:
        return f"{run} has no output of host {host}; pass --host with one of {', '.join(map(str, log['hosts']))}"
    if log["state"]:
        return f"no output of {run} is kept: it has printed nothing yet, ran with --no-log, or was deleted"
    return f"there is no run or data directory named {run}; `spore runs` lists the runs"


class _Printer:
    """Prints the command's text to standard output, and notes about it to standard error."""

    def __init__(self, run: str, failures_min: int) -> None:
        self._run = run
        self._failures_min = failures_min
        self._failures: dict[str, int] = {}  # the reads of each session that have failed in a row
        self._attempt = ""
        self.unreadable_sessions: set[str] = set()  # the sessions that could not be read

    def show(self, pieces: list[dict[str, Any]], with_unfinished: bool) -> None:
        """Print pieces of output, with a note at each new attempt, gap or unreadable session.

        `with_unfinished` adds a line that the command has not ended yet. A follower would print such a line twice.
        """
        for piece in pieces:
            text = piece["text"]
            if with_unfinished and piece["unfinished"]:
                text += piece["unfinished"] + "\n"
            session = piece["session"]
            self._failures[session] = self._failures.get(session, 0) + 1 if piece["why"] else 0
            self.report_unreadable([piece], self._failures_min)
            if text and piece["attempt"] != self._attempt:
                self._attempt = piece["attempt"]
                print_note(f"{self._run} on {piece['node']}, from {_local_time(piece['began'])}")
            if piece["skipped"]:
                print_note(f"{piece['skipped']:,} earlier characters are no longer kept")
            sys.stdout.buffer.write(text.encode(sys.stdout.encoding, errors="replace"))
            sys.stdout.buffer.flush()

    def report_unreadable(self, pieces: list[dict[str, Any]], failures_min: int) -> None:
        """Print one note for each session whose reads have failed at least `failures_min` times in a row."""
        for piece in pieces:
            session = piece["session"]
            if self._failures[session] >= failures_min and session not in self.unreadable_sessions:
                self.unreadable_sessions.add(session)
                print_note(f"the output from {piece['node']} cannot be read: {piece['why']}")


def _local_time(seconds: float) -> str:
    """Format a Unix time that another node has stated."""
    bounded = min(max(seconds, 0.0), 1e11)  # a guest may state any time
    return moment(bounded)
