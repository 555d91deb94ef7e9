"""Credentials that expire: found when they are first needed, again shortly before their end, and after a refusal."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from node.objectstore.values import BucketError

EARLY_SECONDS = 240  # instance roles have their next credentials five minutes before the end
REST_SECONDS = 2.0  # between two searches: thirty threads that are refused at once ask once


@dataclass(frozen=True, slots=True)
class Credential:
    """A key and its secret, a token, both, or Azure's signed query. Nothing at all is anonymous."""

    key: str = ""
    secret: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    query: str = field(default="", repr=False)
    expires: float = field(default=math.inf, compare=False)  # seconds since 1970


class Credentials:
    """Of one bucket. `find` raises Unusable where there are none, and Unavailable where their issuer is silent."""

    def __init__(self, find: Callable[[], Credential]) -> None:
        self._find = find
        self._lock = threading.Lock()
        self._current: Credential | None = None
        self._searched_at = self._refused_at = -math.inf
        self._used = threading.local()

    def current(self) -> Credential:
        with self._lock:
            if self._current is None:
                self._current = self._found()
            elif self._current.expires - time.time() < EARLY_SECONDS and _rested(self._searched_at):
                self._search_again()
            self._used.credential = self._current
            return self._current

    def renew(self) -> bool:
        """After a refusal: whether there is another credential now than the one that this thread has used."""
        with self._lock:
            used = getattr(self._used, "credential", None)
            if self._current == used and _rested(self._refused_at):
                self._refused_at = time.monotonic()
                self._search_again()
            return self._current != used

    def _search_again(self) -> None:
        """What we have may still be good; if not, the store's refusal says so."""
        try:
            self._current = self._found()
        except BucketError:
            if self._current is not None and self._current.expires < time.time():
                raise

    def _found(self) -> Credential:
        try:
            return self._find()
        finally:
            self._searched_at = time.monotonic()


def _rested(since: float) -> bool:
    return time.monotonic() - since >= REST_SECONDS
