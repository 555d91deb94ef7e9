"""The version of this installation."""

import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path

PREFIX, SUFFIX = "spore_agent-", ".dist-info"  # around the version; see "Recording installed projects" (PyPA)


@cache
def release_name() -> str:
    """Return the name of the deployment directory, `<version>-<hash>`, or just the version for other installations."""
    folder = Path(sys.prefix)
    return folder.name if folder.parent.name == "releases" else _version()


def _version() -> str:
    """Read the version from the name of the metadata directory, which is much faster than `importlib.metadata`."""
    for folder in sys.path:
        with suppress(OSError):
            for name in os.listdir(folder):
                if name.startswith(PREFIX) and name.endswith(SUFFIX):
                    return name.removeprefix(PREFIX).removesuffix(SUFFIX)
    from importlib.metadata import version

    return version("spore-agent")
