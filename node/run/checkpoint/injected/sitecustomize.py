"""Installs spore's automatic resume, and then runs the `sitecustomize` that this one hides.

Python imports this module at startup (see `site` in its manual). Every Python that the command starts does so, so the
syntax is also valid in Python 2.
"""

import os
import sys
from importlib import import_module


def _start():
    # type: () -> None
    """Install the import hook, then remove this directory from the path so that the user's module can be found.

    Python imports only one `sitecustomize`, so this one would otherwise disable that of the user or the distribution.
    """
    here = os.path.dirname(os.path.abspath(__file__))
    try:
        if sys.version_info >= (3, 9) and os.environ.get("SPORE_AUTO_RESUME") != "0":
            import_module("spore_auto_resume").install()
    finally:
        sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != here]
        _run_hidden_module()


def _run_hidden_module():
    # type: () -> None
    """Import the `sitecustomize` that Python would have run without spore. Only its absence is ignored."""
    ours = sys.modules.pop("sitecustomize")
    try:
        import_module("sitecustomize")
    except ImportError as error:
        if getattr(error, "name", "sitecustomize") != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", ours)  # the import system expects an entry


if __name__ == "sitecustomize":
    _start()
