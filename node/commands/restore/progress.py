"""Tracks the progress of a restore, and decides from it how long the restore waits for a source that fails."""

import math
import threading
import time
from collections.abc import Callable

from node.base.ipc.errors import AgentResponseError
from node.commands.workflows.progress import Position
from protocol.errors import Code

WAIT_SECONDS = 120.0  # outlasts a store's usual outage, and `spore run` has the same default
PAUSE_SECONDS = 1.0  # before a request is repeated; the agent has retried it for several seconds already


class RestoreProgress:
    """The downloads of one restore, over all its tries. Any thread may call the methods.

    The restore *gains* when less of a download is left than ever before. Bytes that arrive a second time are no gain,
    so the tries of a part that always fails at the same place end after `wait_seconds`.
    """

    def __init__(self, wait_seconds: float = 0.0, say: Callable[[str], None] = lambda message: None) -> None:
        self.wait_seconds = wait_seconds
        self.gained_at = -math.inf  # monotonic
        self._say = say
        self._lock = threading.Lock()
        self._name = ""
        self._total_bytes = 0
        self._left_bytes = 0
        self._least_left_bytes: dict[str, int] = {}  # by download
        self._outage = ""  # the bucket's error, until the next bytes arrive

    def expect(self, name: str, total_bytes: int) -> None:
        """Begin a download, or another try of the one with this name."""
        with self._lock:
            self._name = name
            self._total_bytes = total_bytes
            self._left_bytes = total_bytes
            self._least_left_bytes.setdefault(name, total_bytes)

    def advance(self, count_bytes: int) -> None:
        with self._lock:
            self._outage = ""
            self._left_bytes = max(0, self._left_bytes - count_bytes)
            if self._left_bytes < self._least_left_bytes.get(self._name, 0):
                self._least_left_bytes[self._name] = self._left_bytes
                self.gained_at = time.monotonic()

    def position(self) -> Position | None:
        """Return the state of the running download, or None if none runs."""
        with self._lock:
            if not self._left_bytes:
                return None
            return Position(self._total_bytes - self._left_bytes, self._total_bytes, why=self._outage)

    def is_overdue(self, since: float) -> bool:
        """Whether `wait_seconds` have passed since both this monotonic time and the last gain."""
        return time.monotonic() >= max(since, self.gained_at) + self.wait_seconds

    def await_bucket(self, error: AgentResponseError, since: float, is_abandoned: Callable[[], bool] = bool) -> None:
        """Pause before a request is repeated that found its bucket unavailable. Raise the error of any other request.

        `since` is the monotonic time of its first failure since it last got bytes. On a slow link, the agent may have
        been receiving a range until then. This also raises once the wait is overdue, or if the caller `is_abandoned`.
        """
        if error.code is not Code.BUCKET_UNAVAILABLE or not self.wait_seconds or is_abandoned():
            raise error
        if self.is_overdue(since):
            message = f"{error}; gave up after {self.wait_seconds:g} s without progress. Run the same line again later"
            raise AgentResponseError(message, code=error.code) from error
        with self._lock:
            is_new_outage = not self._outage
            self._outage = str(error)
        if is_new_outage:
            self._say(f"waiting up to {self.wait_seconds:g} s: {error}")
        time.sleep(PAUSE_SECONDS)
        if is_abandoned():
            raise error

    def patiently[Result](self, request: Callable[[], Result]) -> Result:
        """Repeat a request to the agent while its bucket is unavailable."""
        failing_since = math.inf
        while True:
            try:
                return request()
            except AgentResponseError as error:
                failing_since = min(failing_since, time.monotonic())
                self.await_bucket(error, failing_since)
