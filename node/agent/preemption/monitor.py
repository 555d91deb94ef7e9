"""Polls each source of preemption notices in its own thread, and reports changes.

The threads are daemons, so that an unresponsive metadata service cannot delay the process's exit.
"""

import os
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from node.agent.preemption.aws import Aws
from node.agent.preemption.azure import Azure
from node.agent.preemption.gcp import Gcp
from node.agent.preemption.hooks import CommandHook, FileHook
from node.agent.preemption.metadata import LINK_LOCAL_URL, Metadata
from node.agent.preemption.notice import PollResult, PreemptionNotice, SourceError
from node.config.errors import BadValueError
from protocol.effects import Report
from protocol.errors import NO_REASON, Reason, reason_of

METADATA_URL, NOTICE_FILE, NOTICE_COMMAND = "SPORE_METADATA_URL", "SPORE_NOTICE_FILE", "SPORE_NOTICE_COMMAND"
NOTICE_SECONDS = "SPORE_NOTICE_SECONDS"
GCP_NOTICE_SECONDS = "SPORE_GCP_NOTICE_SECONDS"
NOTICE_SECONDS_DEFAULT = 60.0  # the default of Slurm's --signal
RETRY_SECONDS = 5.0  # the minimum pause after a failed poll


class Source(Protocol):
    """A source of preemption notices."""

    @property
    def interval_seconds(self) -> float: ...

    def poll(self) -> PollResult:
        """Return the current preemption notice, if any, and the spot status. May block for minutes. Raises
        SourceError.
        """
        ...


def notice_seconds(environment: Mapping[str, str]) -> float:
    """Return the notice period to assume if a notice has no deadline. Raises BadValueError."""
    return _seconds(environment, NOTICE_SECONDS, NOTICE_SECONDS_DEFAULT)


def _seconds(environment: Mapping[str, str], name: str, default: float) -> float:
    text = environment.get(name, "").strip()
    try:
        seconds = float(text) if text else default
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds <= 30 * 86_400:
        raise BadValueError(f"{name}={text!r} is not a number of seconds; write one such as 60", "")
    return seconds


def sources_for(
    provider: str, environment: Mapping[str, str], is_system_up: Callable[[], bool] = lambda: False
) -> dict[str, Source]:
    """Return the preemption notice sources: the cloud's metadata service and user hooks. Raises BadValueError."""
    metadata = Metadata(environment.get(METADATA_URL, "").strip() or LINK_LOCAL_URL)
    sources: dict[str, Source] = {}
    if provider == "aws":
        sources["aws"] = Aws(metadata)
    elif provider in ("gcp", "gke"):
        is_gke = provider == "gke"
        early_seconds = _seconds(environment, GCP_NOTICE_SECONDS, 0.0)
        sources["gcp"] = Gcp(metadata, early_seconds=early_seconds, is_system_up=is_system_up, may_be_hidden=is_gke)
    elif provider == "azure":
        sources["azure"] = Azure(metadata)
    seconds = notice_seconds(environment)
    if path := environment.get(NOTICE_FILE, "").strip():
        sources["file"] = FileHook(Path(os.path.expanduser(path)), seconds)
    if command := environment.get(NOTICE_COMMAND, "").strip():
        sources["command"] = CommandHook(command, seconds)
    return sources


@dataclass(slots=True)
class NoticePoller:
    """Polls each source of preemption notices in its own thread, in which the callbacks also run."""

    sources: Mapping[str, Source]
    on_notice: Callable[[str, PreemptionNotice | None], None]
    on_spot: Callable[[str], None]
    on_report: Callable[[Report], None]
    blind: dict[str, Reason] = field(default_factory=dict)  # the sources that cannot be read now
    _stop: threading.Event = field(default_factory=threading.Event)

    def start(self) -> None:
        for name, source in self.sources.items():
            threading.Thread(target=self._watch, args=(name, source), name=f"notices-{name}", daemon=True).start()

    def stop(self) -> None:
        self._stop.set()

    def _watch(self, name: str, source: Source) -> None:
        seen = PollResult()
        while not self._stop.is_set():
            pause = source.interval_seconds
            try:
                latest = source.poll()
            except SourceError as error:
                pause = max(pause, RETRY_SECONDS)
                self._report_change(name, reason_of(error))
            else:
                self._report_change(name, NO_REASON)
                self._hand_over(name, seen, latest)
                seen = latest
            self._stop.wait(pause)

    def _hand_over(self, name: str, before: PollResult, now: PollResult) -> None:
        if now.spot and now.spot != before.spot:
            self.on_spot(now.spot)
        if now.notice != before.notice:
            self.on_notice(name, now.notice)

    def _report_change(self, name: str, now: Reason) -> None:
        """Log only the start and the end of a failure, because an unavailable source is polled thousands of times."""
        before = self.blind.get(name, "")
        if now:
            self.blind[name] = now
        else:
            self.blind.pop(name, None)
        if now and not before:
            self.on_report(Report("warning", "notices_blind", f"preemption notices from {name} cannot be read: {now}"))
        elif before and not now:
            self.on_report(Report("info", "notices_seen", f"preemption notices from {name} can be read again"))
