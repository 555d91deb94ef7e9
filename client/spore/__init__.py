"""Keep checkpoints, models and games alive from Python, through the agent that runs on this machine.

    saved = spore.put("checkpoints/step-1000", wait=2)  # returns when two other stores have it
    spore.get(spore.newest("checkpoint/*"), "resumed")

Every call takes `directory`, the node's folder, and raises a `SporeError` that says what to do. `spore.aio` has the
same calls to be awaited; `spore.hooks` has what trainers call.

Standard library alone, Python 3.9 or later. `api` names all that is offered, and is loaded when the first of it is
used. `headers` and `local_socket` are the agent's own files: links in the repository, copies in a wheel.
"""

from importlib import import_module

__version__ = "0.2.0"

TYPE_CHECKING = False  # type checkers take this name for true; `typing` takes longer to import than all of this

if TYPE_CHECKING:
    from spore import aio as aio
    from spore.api import *  # noqa: F403 - it has an `__all__`
else:

    def __getattr__(name):
        if name == "aio":
            return import_module("spore.aio")
        if name == "__all__" or not name.startswith("_"):
            api = import_module("spore.api")
            if name == "__all__" or name in api.__all__:
                return getattr(api, name)
        raise AttributeError(f"module 'spore' has no attribute {name!r}")

    def __dir__():
        return ["aio", *import_module("spore.api").__all__]
