"""Caches credentials. They are looked up at first use, shortly before they expire, and after a rejection."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from node.objectstore.values import BucketError

EARLY_SECONDS = 240  # instance roles offer new credentials five minutes before expiry
REST_SECONDS = 2.0  # between lookups, so that many threads rejected at once cause only one


@dataclass(frozen=True, slots=True)
class Credential:
    """A key and secret, a token, both, or an Azure SAS query. An empty credential is anonymous."""

    key: str = ""
    secret: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    query: str = field(default="", repr=False)
    expires: float = field(default=math.inf, compare=False)  # Unix time


class Credentials:
    """The credentials of one bucket.

    `find` raises BucketUnusableError if there are none, and BucketUnavailableError if their issuer does not respond.
    """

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
            elif self._current.expires - time.time() < EARLY_SECONDS and _may_search(self._searched_at):
                self._search_again()
            self._used.credential = self._current
            return self._current

    def renew(self) -> bool:
        """Reload the credential after a rejection. Return whether it differs from the one this thread last used."""
        with self._lock:
            used = getattr(self._used, "credential", None)
            if self._current == used and _may_search(self._refused_at):
                self._refused_at = time.monotonic()
                self._search_again()
            return self._current != used

    def _search_again(self) -> None:
        """Refresh the credential. If that fails, keep the current one unless it has expired."""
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


def _may_search(since: float) -> bool:
    return time.monotonic() - since >= REST_SECONDS
