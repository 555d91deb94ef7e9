"""Runs one attempt of `spore run` in a child process, and reads its events."""

import json
import os
import signal
import tempfile
import traceback
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

from node.base.ipc.client import ask_within
from node.base.ipc.errors import EXIT_NOT_ACHIEVED, CommandError
from node.run.attempt import run_command
from node.run.command.processes import send_signal, shell_exit_code
from node.run.messages import say
from node.run.options import Options
from node.run.rehearsal.findings import Event
from node.run.rehearsal.guard import descendants, fork_bound
from node.run.writer.lease import ANSWER_SECONDS

SNAPSHOT_SECONDS = 5.0  # per request, so that Ctrl-C takes effect soon
START_SECONDS = 120.0  # for the nodes to find each other, whatever `--wait` says


class Attempt:
    """`spore run` with the user's options, on the node at `directory` instead of the user's cluster or bucket."""

    def __init__(self, options: Options, directory: Path) -> None:
        self._directory = directory
        self._log = directory.with_suffix(".events")
        self._log.touch()
        self._read_bytes = 0
        self.events: list[Event] = []
        self.code: int | None = None
        # A short command may finish before it is killed, and must then run again.
        changed = replace(
            options,
            data=directory,
            to=None,
            again=True,
            events=self._log,
            wait_seconds=START_SECONDS,
            safe_wait_seconds=None,
        )
        self._pid = fork_bound(signal.SIGKILL)
        if not self._pid:
            _run_in_child(changed)

    def poll(self) -> None:
        """Update `code` if the attempt has exited, and append the events that it has written completely since.

        The rehearsal waits on these events to decide when to kill the attempt, and judges from them whether the command
        resumed.
        """
        if self.code is None:
            ended, status = os.waitpid(self._pid, os.WNOHANG)
            self.code = shell_exit_code(status) if ended else None
        with self._log.open("rb") as log:
            log.seek(self._read_bytes)
            for line in log:
                if line.endswith(b"\n"):
                    self.events.append(json.loads(line))
                    self._read_bytes += len(line)

    def processes(self) -> list[int]:
        """Return the command's processes."""
        return descendants(self._pid) if self.code is None else []

    def suspend(self) -> None:
        """Stop the command's processes, so that its last save stays unchanged while the agent replicates it."""
        send_signal(signal.SIGSTOP, self.processes())

    def resume(self) -> None:
        """Let the suspended command go on."""
        send_signal(signal.SIGCONT, self.processes())

    def snapshot(self, folder: Path) -> dict[str, Any]:
        """Ask the agent to replicate a directory as it is now. Raises CommandError, also if the attempt has ended."""
        request = {"name": str(folder), "timeout_seconds": SNAPSHOT_SECONDS, "ended": False}
        return dict(ask_within(self._directory, ANSWER_SECONDS, "snapshot", **request))


def _run_in_child(options: Options) -> NoReturn:
    """Run the attempt in the forked child, and exit with its code. It must never return into the parent's code."""
    code = EXIT_NOT_ACHIEVED
    try:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # as on a rented machine, nobody answers a prompt
        tempfile.tempdir = str(options.data.parent)  # a killed attempt cannot delete its temporary files
        code = run_command(options)
    except CommandError as error:
        say(str(error))
        code = error.exit_code
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(code)
