"""Runs a command that the user has configured on this host."""

import asyncio
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from subprocess import DEVNULL, PIPE


async def run_command(words: Sequence[str], line: bytes = b"") -> int | None:
    """Run a command with `line` as its input, discard its output, and return its exit code. Raises OSError.

    Cancellation kills its process group.
    """
    process = await asyncio.create_subprocess_exec(
        *words,
        stdin=PIPE,
        stdout=DEVNULL,
        stderr=DEVNULL,
        env=os.environ,  # excludes the variables that `tuning` sets for the agent itself
        start_new_session=True,
    )
    try:
        await process.communicate(line + b"\n")
    finally:
        if process.returncode is None:
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    return process.returncode
