"""Runs a restore's reads in threads, and ends all of them at the first failure or at Ctrl-C.

A read may wait for minutes behind the agent's other downloads, so its connection is shut down instead of awaited.
"""

import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path

from node.base.ipc.client import Client

PARTS_AT_ONCE = 6  # hides the round trips of small parts; the agent splits a large part among its holders


@dataclass(slots=True)
class _Team:
    """The threads of one call of `in_threads`."""

    failed: threading.Event
    clients: set[Client] = field(default_factory=set)

    def stop(self) -> None:
        self.failed.set()
        for client in self.clients.copy():
            _shut_down(client)


_TEAMS: ContextVar[tuple[_Team, ...]] = ContextVar("teams", default=())  # of the enclosing calls


def in_threads[Item, Result](
    work: Callable[[Item], Result], items: Iterable[Item], failed: threading.Event, at_once: int = PARTS_AT_ONCE
) -> list[Result]:
    """Work on several parts at once. The first failure, or Ctrl-C, sets `failed`, at which `work` must return early."""
    team = _Team(failed)
    teams = (*_TEAMS.get(), team)
    errors: list[BaseException] = []  # the later ones only follow from the first

    def attempt(item: Item) -> Result:
        _TEAMS.set(teams)
        try:
            return work(item)
        except BaseException as error:
            errors.append(error)
            team.stop()
            raise

    failed.clear()
    with ThreadPoolExecutor(at_once) as threads:
        try:
            return list(threads.map(attempt, items))
        except Exception as error:
            if errors and errors[0] is not error:
                raise errors[0] from errors[0].__cause__
            raise
        finally:
            team.stop()


def is_abandoned() -> bool:
    """Whether the work of this thread is no longer needed, because of another thread's failure or Ctrl-C."""
    return any(team.failed.is_set() for team in _TEAMS.get())


@contextmanager
def connected(directory: Path) -> Iterator[Client]:
    """Yield a connection to the agent, whose reads raise CommandError once this thread's work is abandoned."""
    teams = _TEAMS.get()
    with Client(directory) as client:
        for team in teams:
            team.clients.add(client)
        try:
            if is_abandoned():
                _shut_down(client)
            yield client
        finally:
            for team in teams:
                team.clients.discard(client)


def _shut_down(client: Client) -> None:
    with suppress(OSError):  # its thread has just closed it
        client.sock.shutdown(socket.SHUT_RDWR)
