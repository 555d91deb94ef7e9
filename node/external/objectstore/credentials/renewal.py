"""Caches credentials. They are looked up at first use, before they expire, and after a rejection.

As in `RefreshableCredentials._refresh` of `botocore/credentials.py`, one thread renews them early, the others continue
with the old ones, and a failure of that renewal is ignored. botocore blocks every caller in the last ten minutes. spore
blocks only after the expiry, because it signs each attempt anew and repeats a request that was rejected.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field

from node.external.objectstore.values import BucketError

EARLY_SECONDS = 900  # botocore's `_DEFAULT_ADVISORY_REFRESH_TIMEOUT`; google-auth and azure-identity renew later
RETRY_SECONDS = 30.0  # after a failed early renewal: azure-identity's `DEFAULT_TOKEN_REFRESH_RETRY_DELAY`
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
    """The credentials of one bucket. Thread-safe. At most one lookup runs at a time, in a thread of its own.

    `find` raises BucketUnusableError if there are none, and BucketUnavailableError if their issuer does not respond.
    """

    def __init__(self, find: Callable[[], Credential]) -> None:
        self._find = find
        self._lock = threading.Lock()  # never held during a lookup
        self._current: Credential | None = None
        self._lookup: Future[Credential] | None = None  # the one that is running
        self._renew_at = self._usable_until = -math.inf  # Unix times
        self._refused_at = -math.inf  # monotonic time
        self._used = threading.local()

    def current(self) -> Credential:
        """Return the credential to sign with. Wait for a lookup only if there is none, or if it has expired."""
        with self._lock:
            now = time.time()
            credential = self._current if now < self._usable_until else None
            if credential is None or now >= self._renew_at:
                lookup = self._start_lookup()
        self._used.credential = credential = credential or lookup.result()
        return credential

    def renew(self) -> bool:
        """Reload the credential after a rejection. Return whether it differs from the one this thread last used."""
        used = getattr(self._used, "credential", None)
        with self._lock:
            if self._current != used:
                return True
            if self._lookup is None and time.monotonic() - self._refused_at < REST_SECONDS:
                return False
            self._refused_at = time.monotonic()
            lookup = self._start_lookup()
        try:
            return lookup.result() != used
        except BucketError:
            if used is not None and used.expires < time.time():
                raise
            return False

    def _start_lookup(self) -> Future[Credential]:
        """Return the running lookup, or start one. The caller holds the lock."""
        if self._lookup is None:
            lookup: Future[Credential] = Future()
            threading.Thread(target=self._look_up, args=(lookup,), name="renewal", daemon=True).start()
            self._lookup = lookup
        return self._lookup

    def _look_up(self, lookup: Future[Credential]) -> None:
        try:
            found = self._find()
        except BaseException as error:  # the threads that wait for this lookup raise it
            with self._lock:
                self._lookup = None
                self._renew_at = time.time() + RETRY_SECONDS
            lookup.set_exception(error)
            return
        now = time.time()
        with self._lock:
            self._lookup = None
            self._current = found
            self._renew_at = now + _seconds_until_renewal(found.expires - now)
            # If a new credential seems to have expired, this machine's clock is ahead, and the store decides.
            self._usable_until = found.expires if found.expires > now else math.inf
        lookup.set_result(found)


def _seconds_until_renewal(left_seconds: float) -> float:
    """Renew a short-lived credential after half its time. A metadata service may repeat one until shortly before."""
    if left_seconds > EARLY_SECONDS:
        return left_seconds - EARLY_SECONDS
    if left_seconds > 0:
        return max(REST_SECONDS, left_seconds / 2)
    return RETRY_SECONDS
