"""Prints the agent's alerts about a run, and gives the private node of `--to` the settings to send them.

That node must send them itself, because no persistent node knows its run.
"""

import json
import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from node.agent.alerts.settings import FILE_NAME, TO_VARIABLE, AlertSettingsError, load_settings
from node.base.host.atomic_files import replace_file

RECOVERIES = {"at_risk": "is protected again: its newest save is durable", "stopped_saving": "saves again"}


def pass_on_settings(data: Path, private: Path, say: Callable[[str], None]) -> None:
    """Give a private node the alert settings of the data directory and the environment. A mistake is only a warning.

    No persistent node knows a run with `--to`, so its private node must send the alerts itself.
    """
    try:
        (private / FILE_NAME).unlink(missing_ok=True)
        settings = load_settings(data, os.environ)
        if settings.to:  # this node will be gone before it could learn whether the run is continued
            settings = replace(settings, thresholds=replace(settings.thresholds, not_continued_ms=0))
            replace_file(private / FILE_NAME, json.dumps(settings.as_tree(), ensure_ascii=False).encode())
    except (AlertSettingsError, OSError) as error:
        say(f"warning: no alerts are sent: {error}")


def warn_of_unused_variable(say: Callable[[str], None]) -> None:
    """In a cluster, warn if the variable that names the alerts' recipient is set, because it has no effect there."""
    if os.environ.get(TO_VARIABLE):
        advice = f"in a cluster, set `to` in a persistent node's {FILE_NAME}"
        say(f"warning: ${TO_VARIABLE} applies only with --to; {advice}")


class AlertPrinter:
    """Prints each alert once for each of its causes, and then its recovery."""

    def __init__(self, run: str, say: Callable[[str], None]) -> None:
        self._run = run
        self._say = say
        self._printed: set[str] = set()  # an alert's kind, followed by a space and its cause if it has several
        self._advice = ""

    def print_new(self, response: Mapping[str, Any]) -> None:
        """Print the advice and the alerts in a response of the agent that are new, and the recoveries from old ones.

        Each renewal of the lease repeats all active alerts, so printing every one would flood the command's output.
        """
        advice = response.get("advice", "")
        if advice and not self._advice:
            self._advice = advice
            self._say(f"warning: {advice}")
        alerts = response.get("alerts")
        if alerts is None:  # the agent cannot tell at the moment, which is no recovery
            return
        for key, text in alerts.items():
            if key not in self._printed:
                self._printed.add(key)
                self._say(f"warning: {text}")
        printed_kinds = {_kind(key) for key in self._printed}
        active_kinds = {_kind(key) for key in alerts}
        for kind in sorted(printed_kinds - active_kinds):
            self._printed = {key for key in self._printed if _kind(key) != kind}
            if kind in RECOVERIES:
                self._say(f"{self._run} {RECOVERIES[kind]}")


def _kind(key: str) -> str:
    """Return an alert's kind, without the cause that may follow it in its key."""
    return key.partition(" ")[0]
