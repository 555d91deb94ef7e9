"""Holds a run's lease at the agent, and learns of preemption notices through the same requests."""

import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.run.command.supervisor import StopRequest

ANSWER_SECONDS = 60.0  # an agent that is silent this long is hung
BEGIN_SECONDS = 180.0  # a guest with a large scope may need a minute for each of its two waits for a majority
RETRY_SECONDS = 0.5  # between attempts to reach an agent that has stopped
REVIVE_SECONDS = 5.0  # an agent that is gone this long is not being restarted by anybody else
TAKEN_SECONDS = 30.0  # for the command to exit once another writer has the run


class Lease:
    """The right to write a run. `revive` starts the agent again, and `on_taken` is called if another writer took over.

    `on_response` gets each response of the agent. The callbacks may run in the thread that renews the lease.
    """

    def __init__(
        self,
        directory: Path,
        run: str,
        say: Callable[[str], None],
        revive: Callable[[], None],
        on_taken: Callable[[], None],
        on_response: Callable[[dict[str, Any]], None],
    ) -> None:
        self.run = run
        self.token = secrets.token_hex(8)
        self.notice: StopRequest | None = None  # while this machine has a preemption notice
        self.taken: StopRequest | None = None  # once another writer has the lease
        self.protections: list[dict[str, Any]] = []  # the run's protected snapshots when the lease was taken
        self.on_response = on_response
        self.has_notice_signal = True
        self._directory = directory
        self._say = say
        self._revive = revive
        self._on_taken = on_taken
        self._has_warned_of_shutdown = False
        self._released = threading.Event()
        self._unreachable_since: float | None = None  # or since the last try to start the agent again

    def acquire(self, force: bool = False) -> None:
        """Take the lease. Raises CommandError if the run has a live writer."""
        with Client(self._directory, BEGIN_SECONDS) as client:
            response = client.ask("run_begin", run=self.run, token=self.token, force=force)
        self.protections = response["protections"]
        self._apply_response(response)

    def start_renewing(self, stopping: Callable[[], bool]) -> None:
        """Renew the lease in a thread until `release`. `stopping` says whether the command was asked to stop."""
        threading.Thread(target=self._renew, args=(stopping,), name="lease", daemon=True).start()

    def stop_request(self) -> StopRequest | None:
        """Return why the command must stop, if it must. A takeover is more urgent than a preemption notice."""
        return self.taken or self.notice

    def lose(self, writer: str) -> None:
        """Note that another writer has the run. The first call notifies the owner, and asks the command to stop."""
        if self.taken is None:
            self._on_taken()
            self.taken = StopRequest(time.time() + TAKEN_SECONDS, f"{writer} has taken over the run", at_once=True)

    def release(self, state: str, code: int, last: bool) -> None:
        """Record how the run ended. If the agent is gone, the run is listed as interrupted and can be run again.

        The next attempt reads this state to learn whether the run has finished, and can take the lease without a wait.
        `last` tells the agent that this process stops it next, so that its shutdown waits for no further writes.
        """
        self._released.set()
        with suppress(CommandError, TimeoutError), Client(self._directory, ANSWER_SECONDS) as client:
            response = client.ask("run_end", run=self.run, token=self.token, state=state, exit_code=code, last=last)
            self.on_response(response)

    def _is_held(self) -> bool:
        """Whether the lease still needs renewing: it is neither released nor taken over."""
        return not self._released.is_set() and self.taken is None

    def _renew(self, stopping: Callable[[], bool]) -> None:
        """Renew the lease while it is held, and reconnect whenever the agent fails. Runs in the lease's thread.

        The renewals keep other writers out, and their responses are how this process learns of a preemption notice or a
        takeover.
        """
        while self._is_held():
            try:
                self._renew_on_one_connection(stopping)
            except (CommandError, TimeoutError) as error:
                is_released = self._released.wait(RETRY_SECONDS)
                if not is_released and not stopping():  # the signal that stops the command may stop the agent too
                    self._handle_unreachable_agent(error)

    def _renew_on_one_connection(self, stopping: Callable[[], bool]) -> None:
        """Send one renewal after another. The agent delays each response until it has news, for up to two seconds.

        A preemption notice thus reaches the command without the delay of a polling interval.
        """
        with Client(self._directory, ANSWER_SECONDS) as client:
            while self._is_held():
                # The agent compares this with the current notice, and responds early if they differ.
                deadline = self.notice.deadline if self.notice else 0
                response = client.ask(
                    "run_hold", run=self.run, token=self.token, stopping=stopping(), deadline=deadline
                )
                if self._released.is_set():  # a writer that begins after the release is no takeover
                    return
                self._apply_response(response)
                if self._unreachable_since is not None:
                    self._say("the agent is back, and new saves are protected again")
                self._unreachable_since = None

    def _handle_unreachable_agent(self, error: Exception) -> None:
        """Warn at the first failure. If the agent stays away, nobody else is restarting it, so try that regularly.

        The command goes on without an agent, but none of its new saves is stored until one is back.
        """
        if self._unreachable_since is None:
            self._say(f"new saves are not protected: {str(error) or 'the agent does not answer'}")
            self._unreachable_since = time.monotonic()
        elif time.monotonic() - self._unreachable_since > REVIVE_SECONDS:
            self._unreachable_since = time.monotonic()
            with suppress(CommandError):
                self._revive()

    def _apply_response(self, response: dict[str, Any]) -> None:
        """Learn from the agent whether a preemption notice is in force, and whether another writer has the run."""
        self.on_response(response)
        if response["shutdown_warning"] and not self._has_warned_of_shutdown:
            self._has_warned_of_shutdown = True
            self._say(f"warning: {response['shutdown_warning']}")
        # The agent delays systemd's own SIGTERM, on which such a command may rely.
        at_once = not self.has_notice_signal and response["shutting_down"]
        self.notice = StopRequest(response["deadline"], response["notice"], at_once) if response["deadline"] else None
        if response["taken_by"]:
            self.lose(response["taken_by"])
