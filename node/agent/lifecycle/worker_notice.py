"""Passes a notice on to the workers, through the command in `SPORE_ON_NOTICE`, so that they can close their files.

The command is not a setting of the hosts file, because an issuer can change that file.
"""

import asyncio
from collections.abc import Callable, Mapping

from node.base.host.commands import run_command
from protocol.effects import Report

ON_NOTICE = "SPORE_ON_NOTICE"
COMMAND_SHARE = 0.5  # of the time that is left; the rest is for the last scan and its uploads
SHELL = ("/bin/sh", "-c", f'eval "${ON_NOTICE}"')  # with the text as an argument, `pkill -f` would match the shell


class WorkerNotice:
    """Runs the command once for each notice, in the background."""

    def __init__(self, environment: Mapping[str, str], report: Callable[[Report], None]) -> None:
        self._has_command = bool(environment.get(ON_NOTICE))
        self._is_due = self._has_command
        self._report = report
        self._task: asyncio.Task[None] | None = None

    def give(self, seconds_left: float) -> None:
        if self._is_due:
            self._is_due = False
            self._task = asyncio.create_task(self._run(seconds_left * COMMAND_SHARE))

    def withdraw(self) -> None:
        """Let the next notice run the command again."""
        self._is_due = self._has_command

    async def wait(self) -> bool:
        """Wait for the command's end, and return whether there is a command. Cancellation does not end it."""
        if self._task is not None:
            await asyncio.shield(self._task)
        return self._has_command

    async def _run(self, seconds: float) -> None:
        level = "warning"
        try:
            async with asyncio.timeout(seconds):
                code = await run_command(SHELL)
        except TimeoutError:
            outcome = f"was killed after {seconds:.1f} s"
        except OSError as error:
            outcome = f"cannot be started: {error.strerror}"
        else:
            outcome = f"exited with {code}"
            level = "warning" if code else "info"
        self._report(Report(level, "workers_notified", f"the command in {ON_NOTICE} {outcome}"))
