"""The version of this installation."""

import sys
from functools import cache
from importlib.metadata import version
from pathlib import Path


@cache
def release_name() -> str:
    """Return the name of the deployment directory, `<version>-<hash>`, or just the version for other installations."""
    folder = Path(sys.prefix)
    return folder.name if folder.parent.name == "releases" else version("spore-agent")
