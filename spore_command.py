"""The entry point of the `spore` command.

The agent's packages have generic names (`node`, `storage`, `protocol`), and a user's own `node.py` on `PYTHONPATH`
would hide them. This module has a unique name, and makes Python load those packages from its own directory. Putting
that directory first on `sys.path` would instead let an old backport in site-packages hide the standard library.
"""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder

PACKAGES = ("node", "protocol", "simulations", "storage")


class _OwnPackages:
    """An import finder for the agent's top-level packages."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, [os.path.dirname(os.path.abspath(__file__))]) if name in PACKAGES else None


def pin_packages() -> None:
    """Make later imports of the agent's packages resolve to this installation."""
    sys.meta_path.insert(0, _OwnPackages())


def main() -> None:
    """Run the command line of this installation."""
    if os.name != "posix":
        sys.exit("spore: this system is not supported; on Windows, use WSL2")
    pin_packages()
    from node.cli import main as run

    run()
