"""The entry point of the `spore` command.

The agent's packages have generic names (`node`, `storage`, `protocol`). A user's own `node.py` on `PYTHONPATH` would
hide them, so this module, whose name is unique, puts the directory that holds them first on the import path.
"""

import os
import sys


def main() -> None:
    """Run the command line of this installation."""
    sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
    from node.cli import main as run

    run()
