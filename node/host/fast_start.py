"""Removes avoidable work from the imports of spore's own processes. Imports take most of an agent's start-up time.

The agent's modules are still imported at once, so a full disk or an upgrade cannot break a running agent.
"""

from __future__ import annotations

import atexit
import dataclasses
import gc
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

YOUNG_OBJECTS_MAX = 20_000  # between garbage collections: imports and bursts create many objects, and few cycles
TRUST_STORE = "SSL_CERT_FILE"  # see SSL_CTX_set_default_verify_paths(3)


def prepare_process() -> None:
    """Make later imports and the exit cheaper. Call it first in a process that runs only spore's code."""
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    atexit.register(gc.freeze)  # the interpreter would otherwise search all modules for cycles before it exits
    _defer_dataclass_methods()


@contextmanager
def importing_agent() -> Iterator[None]:
    """Import without garbage collections and without the system's trust store.

    `aiohttp.connector` loads the trust store twice at import, for default TLS contexts. spore passes the cluster's own
    context for every connection. The default contexts stay empty, and all later contexts are unaffected.
    """
    trusted = os.environ.get(TRUST_STORE)
    os.environ[TRUST_STORE] = os.devnull
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # imported objects are permanent, so the collector can skip them
        gc.enable()
        if trusted is None:
            del os.environ[TRUST_STORE]
        else:
            os.environ[TRUST_STORE] = trusted


class _DeferredMethod:
    """A placeholder for a generated dataclass method. The first use compiles the method and installs it."""

    def __init__(self, create: Callable[..., Any], name: str, *args: Any, **keywords: Any) -> None:
        self.__name__ = name
        self._create = partial(create, name, *args, **keywords)
        self._function: Any = None

    def _compiled(self) -> Any:
        if self._function is None:  # two threads may both compile it, with the same result
            self._function = self._create()
        return self._function

    def __get__(self, instance: object, owner: type) -> Any:
        function = self._compiled()
        for base in owner.__mro__:
            if vars(base).get(self.__name__) is self:
                function.__qualname__ = f"{base.__qualname__}.{self.__name__}"
                setattr(base, self.__name__, function)
        return function.__get__(instance, owner)

    def __call__(self, *args: Any, **keywords: Any) -> Any:
        return self._compiled()(*args, **keywords)  # `dataclasses` calls `__repr__` through a wrapper


def _defer_dataclass_methods() -> None:
    """Make `dataclasses` compile each generated method on its first use.

    Python 3.11 and 3.12 compile up to six methods for each class, one by one in `dataclasses._create_fn`. That is a
    third of the agent's import time, and most of these methods never run. Later versions compile once per class, and
    are left alone.
    """
    create = getattr(dataclasses, "_create_fn", None)
    if sys.version_info < (3, 13) and create is not None and not isinstance(create, partial):
        vars(dataclasses)["_create_fn"] = partial(_DeferredMethod, create)
        vars(dataclasses)["_process_class"] = partial(_documented, vars(dataclasses)["_process_class"])


def _documented(process: Callable[..., type], cls: type, *options: Any) -> type:
    """Give a dataclass a docstring, because `dataclasses` would compile `__init__` to derive one from its signature."""
    cls.__doc__ = cls.__doc__ or cls.__name__
    return process(cls, *options)
