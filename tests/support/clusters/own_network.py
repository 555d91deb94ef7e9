"""Gives a test a network namespace of its own, so that no other test can take its ports or reach its agents.

The namespace has only a loopback interface. It applies to the calling thread, and to the threads and processes that
this thread starts afterwards. Tests that share a module's fixture share its namespace too. Requires root.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from storage.portable.descriptors import open_descriptor

_of_modules: dict[str, int] = {}  # a descriptor of the namespace in which each module's fixtures run


@contextmanager
def current_network() -> Iterator[int]:
    """Yield a descriptor of the calling thread's namespace."""
    with open_descriptor("/proc/thread-self/ns/net", os.O_RDONLY) as descriptor:
        yield descriptor


def join_network(descriptor: int) -> None:
    """Move the calling thread into a namespace. That needs no privilege if the thread is there already."""
    with current_network() as current:
        if not os.path.sameopenfile(current, descriptor):
            os.setns(descriptor, os.CLONE_NEWNET)


def _create_network() -> None:
    os.unshare(os.CLONE_NEWNET)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def _shares_fixtures(item: pytest.Function) -> bool:
    definitions = item._fixtureinfo.name2fixturedefs.values()  # pytest has no public way to a fixture's scope
    return any(each[-1].scope in ("class", "module") for each in definitions)


@contextmanager
def own_network(item: pytest.Function) -> Iterator[None]:
    """Run a test's set-up, body and teardown in its namespace."""
    module = item.nodeid.partition("::")[0]
    with current_network() as outer:
        try:
            if not _shares_fixtures(item):
                _create_network()
            elif module in _of_modules:
                join_network(_of_modules[module])
            else:
                _create_network()
                with current_network() as created:
                    _of_modules[module] = os.dup(created)
            yield
        finally:
            join_network(outer)
