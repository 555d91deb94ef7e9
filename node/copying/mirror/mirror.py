"""A running mirror. Each source has a thread that watches and debounces changes, and one thread per destination."""

import math
import os
import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path

from node.base.files.inotify import Notifications
from node.base.host.daemon_calls import start_thread
from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.copying.mirror.addresses import Address, read_address
from node.copying.mirror.connection import connect, paced
from node.copying.mirror.destination import PENDING_MAX, Connect, DestinationSync, JsonObject
from node.copying.mirror.endpoint.access import is_ours
from node.copying.mirror.endpoint.channel import EndpointError
from node.copying.mirror.endpoint.sender import Outcome, SyncOptions
from node.copying.mirror.endpoint.sqlite_files import SIDECARS
from node.copying.mirror.endpoint.tree import RecentChanges, Tree
from node.copying.mirror.errors import MirrorError, mirror_reason
from node.copying.mirror.ignore_rules import Rules, is_rule
from node.copying.mirror.overlays import Overlay, is_bucket, layers
from node.copying.mirror.plans import Plan
from protocol.errors import NO_REASON, Code

COMMIT_SECONDS = 2.0  # a more recent commit may have left a database's size and time unchanged
RECONCILE_SECONDS = 60.0
RECONCILE_SHARE = 400  # the interval is at least this multiple of a scan's CPU time, so a large idle mirror is cheap
POLL_SECONDS, POLL_SHARE = 1.0, 20  # the same for polling, when inotify misses changes
DESTINATIONS_MAX = 200  # each needs a thread and four of the usual 1,024 descriptors


class Debounce:
    """Collects changed paths. They are due after a quiet period, or at most `seconds_max` after the first."""

    def __init__(self, quiet_seconds: float, seconds_max: float) -> None:
        self._quiet_seconds, self._seconds_max = quiet_seconds, max(seconds_max, quiet_seconds)
        self._paths: set[str] = set()
        self._latest = self.due = math.inf

    def on_change(self, path: str, now: float) -> None:
        self._paths.add(path if len(self._paths) < PENDING_MAX else "")
        self._latest = min(self._latest, now + self._seconds_max)
        self.due = min(self._latest, now + self._quiet_seconds)

    def take(self) -> set[str]:
        paths, self._paths, self._latest, self.due = self._paths, set(), math.inf, math.inf
        return paths


class Source:
    """One directory or file that a mirror watches, with the destinations it is synced to."""

    def __init__(self, typed: str, plan: Plan, overlays: tuple[Overlay, ...] = ()) -> None:
        self.typed, self.overlays, self.plan = typed, overlays, plan
        self.addresses = [read_address(text, tuple(plan.ssh), plan.python) for text in plan.pairs[typed]]
        real = os.path.realpath(typed)
        self._rules = Rules(real, plan.excludes)
        self.tree = Tree(real) if os.path.isfile(real) else Tree(real, self._skips if overlays else self._rules.skips)
        self.tree.entering, self.tree.warning_of = self._enter, self._rules.warning_of
        if plan.follow_links:
            self.tree.following = lambda target: None
        self.destinations: dict[Address, DestinationSync] = {}
        self.scanned = threading.Event()
        self.trouble = NO_REASON
        self.notifications: Notifications | None = None

    def destination(self, address: Address, options: SyncOptions, connect: Connect) -> DestinationSync:
        return DestinationSync(self.tree, self.typed, address, options, connect)

    def _skips(self, path: str, status: os.stat_result) -> bool:
        is_folder = stat.S_ISDIR(status.st_mode)
        return self._rules.ignores(path, is_folder) or any(each.hides(path, is_folder) for each in self.overlays)

    def _enter(self, folder: str) -> None:
        if self.notifications:
            self.notifications.watch(folder)
        if not self.tree.only:
            self._rules.enter(folder)

    def watch(self) -> None:
        """Watch the source until the process exits."""
        notifications = self.notifications = Notifications(self.tree.root)
        debounce = Debounce(self.plan.debounce_seconds, self.plan.debounce_seconds_max)
        scan_at = reconcile_at = 0.0
        while True:
            now = time.monotonic()
            if now >= debounce.due:
                paths = debounce.take()
                self._scan({""} if self.tree.only else set(map(self._rules.concerns, paths)), paths)
                scan_at = now if self.trouble or "" in paths else scan_at
            if now >= scan_at and debounce.due == math.inf:
                spent = time.thread_time()
                self._scan({""}, set(), 0 < reconcile_at <= now)
                spent, now = time.thread_time() - spent, time.monotonic()
                if now >= reconcile_at:
                    usual_seconds = max(RECONCILE_SECONDS, spent * RECONCILE_SHARE)
                    reconcile_at = now + (self.plan.reconcile_seconds or usual_seconds)
                polling = notifications.gap or self.trouble or not self.tree.entries
                scan_at = min(reconcile_at, now + max(POLL_SECONDS, spent * POLL_SHARE) if polling else math.inf)
            until = scan_at if debounce.due == math.inf else debounce.due
            for path, is_folder in notifications.wait(min(until - time.monotonic(), RECONCILE_SECONDS)):
                if self._matters(path, is_folder):
                    debounce.on_change(path, time.monotonic())

    def _matters(self, path: str, is_folder: bool) -> bool:
        if self.tree.only or not path:
            return path in ("", self.tree.only)
        if path.endswith(SIDECARS) and path in self.tree.ignored:
            return False  # a snapshot touches these files, which must not trigger another snapshot
        name = path.rpartition("/")[2]
        return is_rule(name) or not (is_ours(name) or self._rules.ignores(path, is_folder))

    def _may_be_written(self, path: str) -> bool:
        """Whether a close may have changed a file. Each commit to a database changes its journal.

        On NFS, a snapshot opens such a database for writing, and its close must not trigger another snapshot.
        """
        if path not in self.tree.entries:
            return False
        try:
            journal = os.lstat(f"{self.tree.real(path)}-journal")
        except OSError:
            return True
        return time.time() - journal.st_ctime < COMMIT_SECONDS

    def _scan(self, paths: set[str], heard: set[str], reconcile: bool = False) -> None:
        """Rescan `paths` and queue the changes, plus those inotify reported (`heard`): a close may keep the stat."""
        try:
            if "" in paths and (now := os.path.realpath(self.typed)) != self.tree.path:
                raise MirrorError(f"{self.typed} now points to {now}; stop the mirror and restart it with --take-over")
            changed = self.tree.scan(paths) | set(filter(self._may_be_written, heard))
        except EndpointError as error:
            self.trouble = mirror_reason(error)
            return
        for destination in list(self.destinations.values()):
            destination.offer(changed, reconcile, everything=bool(self.trouble))
        self.trouble = NO_REASON
        self.scanned.set()


class Mirror:
    """Syncs every configured source to its destinations. Raises MirrorError if the configuration is invalid."""

    def __init__(self, plan: Plan, dry: bool = False, take_over: bool = False, mount: type[Source] = Source) -> None:
        self.sources = [
            (mount if is_bucket(typed) else Source)(typed, plan._replace(pairs={typed: texts}), overlays)
            for (typed, overlays), texts in layers(plan.pairs).items()
        ]
        self.addresses = [address for source in self.sources for address in source.addresses]
        self._directory = Path(plan.directory)
        self._options = SyncOptions(True, plan.delete, plan.whole, dry, take_over)
        self._connect = partial(connect, directory=self._directory, pace=paced(plan.bytes_per_second))
        self._nodes: list[str] = []
        self._trouble = ""

    @property
    def destinations(self) -> list[DestinationSync]:
        return [destination for source in self.sources for destination in source.destinations.values()]

    def new_destinations(self) -> list[DestinationSync]:
        """Add and return destinations for nodes that newly match a glob. Stop syncing to nodes that left for good."""
        if any(address.is_glob for address in self.addresses):
            with suppress(CommandError), Client(self._directory) as client:
                self._nodes = [peer["node"] for peer in client.ask("peers") if _is_expected(peer)]
        wanted = [
            dict.fromkeys(one for each in source.addresses for one in self._matching(each)) for source in self.sources
        ]
        if sum(map(len, wanted)) > DESTINATIONS_MAX:
            message = f"a mirror has {DESTINATIONS_MAX} destinations at most; use `spore broadcast`"
            raise MirrorError(message, Code.LIMIT_EXCEEDED)
        made = []
        for source, addresses in zip(self.sources, wanted, strict=True):
            source.tree.recent = (source.tree.recent or RecentChanges()) if len(addresses) > 1 else None
            for address in source.destinations.keys() - addresses:
                source.destinations.pop(address).stop()
            for address in addresses:
                if address not in source.destinations:
                    made.append(source.destination(address, self._options, self._connect))
                    made[-1].scanned, source.destinations[address] = source.scanned, made[-1]
        return made

    def _matching(self, address: Address) -> list[Address]:
        if not address.is_glob:
            return [address]
        return [address._replace(host=node) for node in self._nodes if fnmatchcase(node, address.host)]

    def unmatched(self) -> list[str]:
        return sorted({address.host for address in self.addresses if not self._matching(address)})

    def follow_nodes(self, on_result: Callable[[DestinationSync, Outcome | None], None], paused: bool) -> None:
        try:
            made, self._trouble = self.new_destinations(), ""
        except EndpointError as error:
            made, self._trouble = [], str(error)
        for destination in made:
            destination.pause(paused)
            start_thread("destination", destination.keep, on_result)

    def facts(self) -> list[JsonObject]:
        return [
            destination.facts() | ({"state": "refused", "why": source.trouble} if source.trouble else {})
            for source in self.sources
            for destination in source.destinations.values()
        ]

    def notes(self) -> Iterator[str]:
        """Yield warnings that are not specific to one destination."""
        yield from (f"no node matches {glob} yet" for glob in self.unmatched())
        yield from filter(None, (self._trouble, *(source.trouble for source in self.sources)))
        for source in self.sources:
            if source.notifications and source.notifications.gap:
                yield f"{source.tree.path} is polled for changes, because {source.notifications.gap}"


def _is_expected(peer: JsonObject) -> bool:
    return peer["state"] in ("alive", "suspect") or not (peer["ephemeral"] or peer["state"] == "removed")
