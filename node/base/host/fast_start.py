"""Removes avoidable work from the imports of spore's own processes. Imports take most of an agent's start-up time.

The agent's modules are still imported at once, so a full disk or an upgrade cannot break a running agent.
"""

import atexit
import gc
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

YOUNG_OBJECTS_MAX = 20_000  # between garbage collections: imports and bursts create many objects, and few cycles
MACOS_OPEN_FILES = 10_240  # OPEN_MAX; the default of 256 is too low for the streams of a transfer
TRUST_STORE = "SSL_CERT_FILE"  # see SSL_CTX_set_default_verify_paths(3)


def prepare_process() -> None:
    """Make later imports and the exit cheaper. Call it first in a process that runs only spore's code."""
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    atexit.register(gc.freeze)  # the interpreter would otherwise search all modules for cycles before it exits
    if sys.platform == "darwin":
        raise_open_files_limit(MACOS_OPEN_FILES)


def raise_open_files_limit(count: int) -> None:
    """Allow this many open files, as far as the hard limit permits."""
    import resource

    allowed, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(allowed, min(most, count)), most))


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
