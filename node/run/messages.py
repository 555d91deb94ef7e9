"""Prints the messages of `spore run` itself."""

import sys
from contextlib import suppress

from node.base.render.text import listed, plain
from node.run.command.output.follower import leave_out

__all__ = ["listed", "say"]


def say(message: str) -> None:
    """Print a line to standard error, and keep it out of the recorded output of the command. It never raises."""
    line = f"spore: {plain(message)}\n"
    leave_out(line)
    with suppress(OSError):  # a closed terminal must not prevent the flush
        print(line, end="", file=sys.stderr, flush=True)
