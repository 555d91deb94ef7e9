"""Builds the command that starts a module of this installation in a new Python process."""

import sys
from pathlib import Path

_PACKAGES = str(Path(__file__).parents[3])


def python_running(module: str, *options: str) -> list[str]:
    """Return the command that runs a module's `main` from this installation, whatever the working directory."""
    pin = f"import sys; sys.path.insert(0, {_PACKAGES!r}); import spore_command; del sys.path[0]"
    code = f"{pin}; spore_command.pin_packages(); from {module} import main; main()"
    isolation = "-I" if sys.flags.isolated else "-P"  # the bundle ignores the user's PYTHONPATH
    return [sys.executable, isolation, *options, "-c", code]
