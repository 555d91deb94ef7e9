"""Syncs one source to one destination. Each pair has a thread, so that a slow host does not delay the others."""

import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from itertools import islice
from typing import Any

from node.copying.mirror.addresses import Address
from node.copying.mirror.connection import this_login
from node.copying.mirror.endpoint.access import is_within
from node.copying.mirror.endpoint.channel import Channel, ChannelBrokenError, EndpointError
from node.copying.mirror.endpoint.destination import owner_of
from node.copying.mirror.endpoint.sender import Outcome, Sender, SyncOptions
from node.copying.mirror.endpoint.service import describe_source
from node.copying.mirror.endpoint.source_file import BEING_WRITTEN
from node.copying.mirror.endpoint.staging import DAMAGED
from node.copying.mirror.endpoint.tree import FOLDER, LINK_LEAVES, Tree
from node.copying.mirror.endpoint.unknown_paths import UNKNOWN_ORIGIN
from node.copying.mirror.errors import MirrorError, first_skip_reason, mirror_reason, skip_reason
from protocol.errors import NO_REASON, Code, Reason

RETRY_SECONDS = 0.25  # first delay after a failure; doubles with each further failure
RETRY_SECONDS_MAX = 5.0  # backoff cap for an unreachable node
RETRY_SECONDS_SLOW = 60.0  # backoff cap after a rejection, and over SSH, where many failed logins get a host banned
CHECK_SECONDS = 1.0  # between checks that an idle connection is still open
WRITTEN_TRIES = 3  # how often `once` retries a file that is being written
NAMED_MAX = 100  # paths listed in a status
PENDING_MAX = 200_000  # changed paths queued per destination; beyond that, the whole tree is offered
PLACEHOLDERS = (".gitkeep", ".keep", ".gitignore", ".gitattributes")  # they keep an otherwise ignored directory in git
PLACEHOLDERS_MAX = 100  # a tree with more entries is not checked, because a live mirror checks twice a second
HARMLESS_LINK = "logs/debug-core.log"  # every wandb run has this link into the user's cache

Connect = Callable[[Address], AbstractContextManager[Channel]]
JsonObject = dict[str, Any]


class DestinationSync:
    """Sends a tree to one address. `typed` is the source path as the user wrote it.

    `once` and `keep` run in this object's own thread. The other methods are thread-safe.
    """

    def __init__(self, tree: Tree, typed: str, address: Address, options: SyncOptions, connect: Connect) -> None:
        self.tree, self.address = tree, address
        self._typed, self._options, self._connect = typed, options, connect
        self.path = address.path  # replaced by the real path once the remote endpoint has resolved it
        self.state_directory = ""
        self.state, self.why = "connecting", NO_REASON
        self.outcome = Outcome({}, {}, {})  # accumulated over all batches; a live mirror keeps no `changes`
        self.sender: Sender | None = None
        self.scanned = threading.Event()  # set after the first scan of the tree; connecting may precede it
        self._changed = threading.Condition()
        self._pending: set[str] = set()
        self._everything = True
        self._reconciling = self._paused = self._stopped = False
        self._sending = self._past_bytes = 0
        self._rate, self._changed_at = 0.0, 0.0
        self._began = 0.0, 0
        self._claimed = False
        self._warned: dict[str, str] = {}
        self._remote_warnings: dict[str, str] = {}
        self._unknown_paths: list[str] = []

    def offer(self, paths: Iterable[str], reconcile: bool = False, everything: bool = False) -> None:
        with self._changed:
            self._pending.update(paths)
            if everything or len(self._pending) > PENDING_MAX:
                self._everything, self._pending = True, set()
            self._reconciling |= reconcile
            self._changed.notify()

    def pause(self, paused: bool) -> None:
        """Pause or resume. A batch in progress finishes first."""
        with self._changed:
            if paused != self._paused:
                self._paused = paused
                self._changed.notify()

    def stop(self) -> None:
        with self._changed:
            self._stopped = True
            self._changed.notify()

    def once(self) -> None:
        def work(sender: Sender) -> None:
            self.outcome.changes.update(self._sync_batch(sender, None).changes)
            for _ in range(0 if self._options.dry else WRITTEN_TRIES):
                if not {BEING_WRITTEN, DAMAGED}.isdisjoint(self.outcome.left.values()):
                    time.sleep(RETRY_SECONDS)
                    self.outcome.changes.update(self._sync_batch(sender, set(self.outcome.left)).changes)

        self._connected(work)

    def keep(self, on_result: Callable[[DestinationSync, Outcome | None], None]) -> None:
        """Sync until stopped. Pass `on_result` each batch that changed something, or None after a new error."""
        seconds, reported = RETRY_SECONDS, ""
        while not self._stopped:
            before = self.outcome
            self._connected(lambda sender: self._follow(sender, on_result))
            if self.outcome is not before and self.state == "away":  # the connection worked before it failed
                seconds, reported = RETRY_SECONDS, ""
            if self.why not in (reported, ""):
                reported = self.why
                on_result(self, None)
            time.sleep(seconds)
            rare = self.address.ssh or self.state == "refused"
            seconds = min(2 * seconds, RETRY_SECONDS_SLOW if rare else RETRY_SECONDS_MAX)

    def _connected(self, work: Callable[[Sender], None]) -> None:
        try:
            shape = describe_source(self.tree, self._typed)
            request = {"do": "receive", "path": self.address.path, "who": this_login(), **shape}
            if not self._claimed:  # identifies the source after a change of the host name
                request["inode"] = os.stat(self.tree.root).st_ino
            with self._connect(self.address) as channel:
                opened = channel.open(request | self._options._asdict())
                self.path = opened["path"]
                self.state_directory = opened["state"]
                self._remote_warnings |= opened["warnings"]
                if is_within(self.path, self.tree.path) and owner_of(self.path) == opened["owner"]:
                    raise MirrorError(f"the destination {self.path} is the source itself, or is inside it")
                # otherwise two mirrors would keep taking over from each other
                self._options, self._claimed = self._options._replace(take_over=False), True
                self.sender, self._everything, self.why = Sender(channel, self.tree, self._options), True, NO_REASON
                self.state = "connecting"
                self.scanned.wait()
                work(self.sender)
        except (ChannelBrokenError, EndpointError, OSError) as error:
            self.state, self.why = "refused" if isinstance(error, EndpointError) else "away", mirror_reason(error)
        except Exception as error:  # a bug or a malformed response: show it and retry
            self.state, self.why = "refused", Reason(Code.INTERNAL_ERROR, f"this failed unexpectedly ({error!r})")
        self.sender, self._past_bytes = None, self._moved_bytes()

    def _follow(self, sender: Sender, on_result: Callable[[DestinationSync, Outcome | None], None]) -> None:
        idle = 0
        while not self._stopped:
            with self._changed:
                due = self._changed.wait_for(self._is_due, CHECK_SECONDS)
                paths, everything, reconciling = set[str](), due and self._everything, due and self._reconciling
                if due:
                    self.state = "sending" if self._pending or everything else self.state
                    paths, self._pending, self._everything, self._reconciling = self._pending, set(), False, False
            sender.channel.check()
            idle, left = 0 if paths else idle + 1, self.outcome.left
            if reconciling:
                paths.update(sender.drifted())
                everything |= bool(self._unknown_paths)  # the user may have deleted them
            if reconciling or (paths and self._options.whole) or (idle in (1, 4, 16) and not self._paused):
                paths.update(left)
            if paths or everything:
                outcome = self._sync_batch(sender, None if everything else paths)
                news = {path: why for path, why in outcome.left.items() if why not in (left.get(path), BEING_WRITTEN)}
                if everything or outcome.changes or news:
                    on_result(self, outcome._replace(left={**self.tree.left, **outcome.left} if everything else news))

    def _is_due(self) -> bool:
        return not self._paused and bool(self._pending or self._everything or self._reconciling)

    def _sync_batch(self, sender: Sender, paths: set[str] | None) -> Outcome:
        self.state, self._sending = "sending", len(self.tree.entries if paths is None else paths)
        self._began = time.monotonic(), self._moved_bytes()
        outcome = sender.batch(paths)
        if self._options.delete:
            self._unknown_paths = [path for path in sender.unknown_paths if path not in self.tree.entries]
        left = {path: why for path, why in self.outcome.left.items() if paths is not None and path not in paths}
        self.outcome = Outcome(self.outcome.changes, self.outcome.kept | outcome.kept, left | outcome.left)
        if outcome.changes and not self._options.dry:
            self._changed_at, self._rate = time.time(), self._rate_now()
        self.state, self._sending = "equal", 0
        return outcome

    def _moved_bytes(self) -> int:
        sender = self.sender
        return self._past_bytes + (sender.channel.moved_bytes if sender else 0)

    def _rate_now(self) -> float:
        return (self._moved_bytes() - self._began[1]) / max(time.monotonic() - self._began[0], 0.001)

    def _warnings(self) -> dict[str, str]:
        return self._remote_warnings | dict.fromkeys(self._unknown_paths, UNKNOWN_ORIGIN) | self.tree.warnings()

    def new_warnings(self) -> dict[str, str]:
        """Return the warnings that were added since the last call."""
        before, self._warned = self._warned, self._warnings()
        return {path: text for path, text in self._warned.items() if path not in before}

    def facts(self, named_max: int | None = NAMED_MAX) -> JsonObject:
        left, state, why = {**self.tree.left, **self.outcome.left}, self.state, self.why
        if state == "equal" and (lag := self._why_behind(left)) is not None:
            state, why = "behind", lag
        return {
            "source": self.tree.path,
            "host": self.address.host,
            "path": self.path,
            "state_directory": self.state_directory,
            "state": "paused" if self._paused and state != "sending" else state,
            "why": why,
            "files": len(self.tree.entries),
            "ignored": len(self.tree.ignored),
            "pending": len(self._pending) + self._sending + len(left),
            "bytes": self._moved_bytes(),
            "bytes_per_second": round(self._rate_now() if state == "sending" else self._rate),
            "changed_at": self._changed_at or None,
            **listed(self.outcome._replace(left=left), named_max),
            "warnings": warnings_of(self._warnings(), named_max),
        }

    def _why_behind(self, left: dict[str, str]) -> Reason | None:
        """Return None if the last batch has made the destination equal. Pending changes need no reason."""
        if left or self._pending:
            return first_skip_reason(left)
        if not self.tree.entries:
            return Reason(Code.IGNORED, "the source is empty, or all its files are ignored")
        if self._options.mirror and _has_only_placeholders(self.tree):
            return Reason(Code.IGNORED, "all files of the source are ignored; pass --exclude '!*' to copy them")
        if unknown := self._unknown_paths:
            return Reason(Code.CONFLICT, f"{unknown[0]}: {UNKNOWN_ORIGIN}")
        return None


def _has_only_placeholders(tree: Tree) -> bool:
    if not tree.ignored or len(tree.entries) > PLACEHOLDERS_MAX:
        return False
    sent = (path for path, entry in tree.entries.copy().items() if entry.kind != FOLDER)
    return all(os.path.basename(path) in PLACEHOLDERS for path in sent) and any(
        not os.path.basename(path).startswith(".") for path in tree.ignored.copy()
    )


def warnings_of(found: dict[str, str], named_max: int | None = None) -> list[JsonObject]:
    """Format the paths that can make an exact copy useless for `--json`."""
    named = ((path, text) for path, text in found.items() if not path.endswith(HARMLESS_LINK))
    return [
        {"path": path, "why": Reason(Code.FILE_MISSING if text == LINK_LEAVES else Code.IGNORED, text)}
        for path, text in islice(named, named_max)
    ]


def listed(outcome: Outcome, named_max: int | None = None) -> JsonObject:
    """Format a sync's changes, conflicts and skipped paths for `--json`. `named_max` limits the last two lists."""
    changes, skipped = sorted(outcome.changes.items()), islice(outcome.left.items(), named_max)
    return {
        "changes": [{"path": path, "change": how, "size": size} for path, (how, size) in changes],
        "conflicts": [{"path": path, "kept": kept} for path, kept in islice(outcome.kept.items(), named_max)],
        "left_out": [{"path": path or ".", "why": skip_reason(text)} for path, text in skipped],
    }
