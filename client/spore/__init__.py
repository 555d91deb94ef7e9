"""Replicate checkpoints, models and game databases from Python, through the spore agent on this machine.

    saved = spore.put("checkpoints/step-1000", wait=2)  # returns when two other stores have it
    spore.get(spore.newest("checkpoint/*"), "resumed")

Calls that use the agent take `directory`, the node's data directory, and raise a `SporeError` with a stable `code`.
`spore.aio` has async versions of the calls, and `spore.hooks` has integrations for training frameworks.

The package needs Python 3.9 or later and only the standard library. `api` lists the public names and is imported on
first use. `portable`, `local_socket`, `responses`, `shell` and `sqlite_checks` are shared with the agent as symlinks in
the repository and copies in the wheel.
"""

from importlib import import_module

__version__ = "0.10.0"

TYPE_CHECKING = False  # type checkers treat this name as true; importing `typing` would be slower than this package

if TYPE_CHECKING:
    from spore import aio as aio
    from spore.api import *  # noqa: F403 - it has an `__all__`
else:

    def __getattr__(name):
        if name in ("aio", "databases", "shell"):  # other modules ask for the last two while `api` cannot be imported
            return import_module(f"spore.{name}")
        if name == "__all__" or not name.startswith("_"):
            api = import_module("spore.api")
            if name == "__all__" or name in api.__all__:
                return getattr(api, name)
        raise AttributeError(f"module 'spore' has no attribute {name!r}")

    def __dir__():
        return ["aio", *import_module("spore.api").__all__]
