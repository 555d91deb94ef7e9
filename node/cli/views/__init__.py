"""Human-readable output that is long, or shared between commands: reports and plots."""

from pathlib import Path

from node.base.ipc.errors import CommandError
from protocol.errors import code_of


def write_plot(path: Path, svg: str) -> None:
    """Write an SVG chart to the path given with `--plot`. Raises CommandError."""
    try:
        path.write_text(svg, encoding="utf-8")
    except OSError as error:
        raise CommandError(f"{path} cannot be written: {error.strerror}", code=code_of(error)) from error
