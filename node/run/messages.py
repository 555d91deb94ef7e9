"""Prints the messages of `spore run` itself."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from node.base.render.text import listed, plain
from node.commands.workflows.progress import Display
from node.run.command.output.follower import leave_out

__all__ = ["erasing", "listed", "say"]

_displays: list[Display] = []


def say(message: str) -> None:
    """Print a line to standard error, and keep it out of the recorded output of the command. It never raises."""
    line = f"spore: {plain(message)}\n"
    leave_out(line)
    with suppress(OSError):  # a closed terminal must not prevent the flush
        for display in _displays.copy():
            display.clear()
        print(line, end="", file=sys.stderr, flush=True)


@contextmanager
def erasing(display: Display) -> Iterator[None]:
    """During the block, erase a progress display before each message."""
    _displays.append(display)
    try:
        yield
    finally:
        _displays.remove(display)
