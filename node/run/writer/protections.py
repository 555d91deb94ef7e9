"""Tells the user which snapshots spore protects from this attempt."""

import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from node.base.render.text import moment
from node.run.agent.alerting import AlertPrinter
from protocol import shell


class ProtectionPrinter:
    """Prints each new protection of a run once, with the command that goes back to its snapshot.

    `options` are those that `spore restore` needs to reach the run. Any thread may call `print_new`.
    """

    def __init__(self, run: str, folder: Path, options: Sequence[str], say: Callable[[str], None]) -> None:
        self._run = run
        self._folder = folder
        self._options = options
        self._say = say
        self._known_snapshots: set[str] | None = None  # those that were protected before, or have been printed
        self._alert = ""
        self._alerts = AlertPrinter(run, say)
        self._lock = threading.Lock()

    def print_new(self, response: Mapping[str, Any]) -> None:
        """Print the protections and alerts in a response about the run's lease that have not been printed yet.

        A protection keeps, for a limited time, a snapshot that this attempt's writes might displace, so the user must
        learn of it while a rollback is possible.
        """
        alert = response["alert"]
        with self._lock:
            for protection in self._take_new(response["protections"]):
                self._print_protection(protection)
            if alert and alert != self._alert:
                self._say(f"warning: {alert}")
            self._alert = alert
            self._alerts.print_new(response)

    def _take_new(self, protections: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """Return the unseen protections, one per checkpoint and cause. Those in the first response are from before.

        Only what this attempt has caused deserves a warning, and several snapshots may have the same checkpoint.
        """
        snapshots = {row["snapshot"] for row in protections}
        if self._known_snapshots is None:
            self._known_snapshots = snapshots
            return []
        new = {}
        for row in protections:
            if row["snapshot"] not in self._known_snapshots:
                new[row["checkpoint"], row["cause"]] = row
        self._known_snapshots |= snapshots
        return list(new.values())

    def _print_protection(self, row: Mapping[str, Any]) -> None:
        """Say why a snapshot is protected from this attempt, and print the command that rolls the run back to it."""
        what = f"the snapshot with {row['checkpoint']}" if row["checkpoint"] else "the previous snapshot"
        words = ["spore", "restore", self._run, str(self._folder), "--rollback", row["snapshot"], *self._options]
        self._say(f"warning: {row['why']}, so {what} is protected until {moment(row['until'])}")
        self._say(f"to go back to it, stop this run and use: {shell.command(*words)}")
