"""The collaborators of a `Watcher`: its settings, its questions to the agent, and the receivers of its reports."""

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from node.ingest.root.found import FolderFound, Found
from node.ingest.root.inotify import FileEvent
from node.ingest.root.scan import FileSeen, IsAssembled, State, StatsAt


@dataclass(frozen=True, slots=True, kw_only=True)
class WatcherSettings:
    """Which paths to watch, and how often. A change needs a new watcher."""

    globs: Mapping[str, Sequence[str]]  # by kind
    usual_globs: Mapping[str, Sequence[str]] = field(default_factory=dict)  # these apply if no other glob matches
    snapshot_kinds: frozenset[str] = frozenset()  # the kinds of SQLite databases
    max_lag_seconds: Mapping[str, float] = field(default_factory=dict)  # by kind, for small files
    ignore_files: Sequence[str] = ()
    observed_replicas: tuple[str, ...] = ()  # directories that are watched only for deletions; each ends in /
    rescan_seconds: float
    settle_seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownFiles:
    """Questions to the agent about the files below the root. With them, the watcher needs little state."""

    # These must answer quickly, on the event loop and in threads.
    is_known: Callable[[str, os.stat_result], bool]  # the file is ingested, being ingested, or a replica
    take_own_link: Callable[[str], bool] = lambda path: False  # the agent has created the path since the last call

    # These run in threads, and may block.
    stats_at: StatsAt = lambda paths: ()  # the recorded stats of many files
    is_assembled: IsAssembled = lambda path, status: False  # the agent has assembled the file, and it is unchanged
    is_replica: Callable[[str, State], bool] = lambda path, state: False  # whatever its stat says
    is_open_elsewhere: Callable[[str], bool] = lambda path: False  # on another member of the group

    # These run on the event loop, and only save work.
    # Returns files for which `is_known` would return False.
    unknown_among: Callable[[Mapping[str, os.stat_result]], Collection[str]] = lambda files: ()
    # The agent is about to ingest the file in this state, and already takes it as live.
    is_queued: Callable[[FileSeen], bool] = lambda seen: False

    # This runs on the event loop. The agent waits for a scan to report a file again, so no scan may be postponed.
    needs_scans: Callable[[], bool] = lambda: False
    is_urgent: Callable[[], bool] = lambda: False  # likewise; no file may then wait for others


@dataclass(frozen=True, slots=True, kw_only=True)
class WatcherCallbacks:
    """The receivers of the watcher's reports. All run on the event loop, and must tolerate repeated reports."""

    on_found: Callable[[Found], None]  # a file is ready to ingest, or a database has changed
    on_folder: Callable[[FolderFound], None] = lambda found: None  # a checkpoint directory may have changed
    on_gone: Callable[[Path], None]  # a path was deleted or moved
    on_renamed: Callable[[str, str, str], None] = lambda kind, path, final: None  # see `Renames`
    on_open: Callable[[], None] = lambda: None  # a file has a writer
    # A file that is no log is open or changing. It may have been so for the given seconds without being noticed.
    on_unsettled: Callable[[Found, float], None] = lambda found, unnoticed_seconds: None
    on_settled: Callable[[str], None] = lambda path: None  # a file was closed unchanged, or gets other copies
    on_hidden_write: Callable[[str], None] = lambda path: None  # a known file was closed by a writer
    on_unchanged: Callable[[str], None] = lambda path: None  # a scan has found a file as `stats_at` describes it
    on_scanned: Callable[[], None] = lambda: None  # a full scan has ended, so the watcher's `provenance` is up to date
    on_event: Callable[[FileEvent], None] = lambda event: None  # any inotify event, before the watcher handles it
