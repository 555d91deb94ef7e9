"""A mounted bucket as a source of a mirror.

A node's agent copies the files itself. An SSH host has neither spore nor credentials, so its files pass through a
temporary directory on this machine.
"""

import math
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from node.commands.workflows.bucket_mounts import cache_folder
from node.copying.bucket_jobs.mounts import SCAN_SECONDS, SCAN_SHARE, Files, MountPass, download_objects, upload_files
from node.copying.bucket_jobs.runner import TRANSFER_ERRORS
from node.copying.bucket_jobs.unfinished_files import UnfinishedFiles
from node.copying.mirror.addresses import Address
from node.copying.mirror.connection import paced
from node.copying.mirror.destination import NAMED_MAX, RETRY_SECONDS_SLOW, Connect, DestinationSync, JsonObject
from node.copying.mirror.endpoint.access import login_access
from node.copying.mirror.endpoint.channel import Channel, EndpointError, Head
from node.copying.mirror.endpoint.destination import Destination
from node.copying.mirror.endpoint.receiver import Receiver
from node.copying.mirror.endpoint.sender import Outcome, Sender, SyncOptions
from node.copying.mirror.endpoint.state import existing_states
from node.copying.mirror.endpoint.tree import Tree
from node.copying.mirror.errors import mirror_reason
from node.copying.mirror.mirror import RECONCILE_SECONDS, Source
from node.objectstore.bucket import Bucket
from node.objectstore.configured import location_of
from node.objectstore.opening import open_bucket
from node.objectstore.values import Info, RequestControl
from protocol.errors import NO_REASON


class _Spool(Destination):
    """A destination in a temporary directory. Its state is there too, and is deleted with it."""

    def _make(self) -> str:
        state = f"{self.path}-state"
        os.mkdir(self.path)
        os.mkdir(state)
        return state


class _SshDirectory:
    """A `MountPoint` at the other end of a channel."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    def scan(self, everything: bool) -> Head:
        return self._channel.ask({"do": "scan", "everything": everything})

    def record(self, files: Files, downloaded: bool) -> Head:
        return self._channel.ask({"do": "record", "files": files, "downloaded": downloaded})

    def upload(self, bucket: Bucket, files: Files, left: dict[str, str]) -> Files:
        with TemporaryDirectory(dir=cache_folder()) as spool:
            request = {"path": spool, "name": "files", "who": "", "source": "", "file": False, "mode": 0}
            place = _Spool(request, login_access())
            receiver = Receiver(self._channel, place)
            self._channel.send({"do": "send", "names": list(files)})
            left.update(receiver.serve()["left"])
            # The host chose the names, so only those that the receiver has accepted are opened.
            arrived = {name: file for name, file in files.items() if name in place.index.rows}
            return upload_files(bucket, lambda name: f"{place.path}/{name}", arrived, left)

    def download(self, bucket: Bucket, objects: Mapping[str, Info], left: dict[str, str]) -> None:
        with TemporaryDirectory(dir=cache_folder()) as spool:
            tree = Tree(os.path.realpath(f"{spool}/files"))
            try:
                left.update(download_objects(bucket, tree.path, objects, login_access()))
            finally:
                for state in existing_states(tree.path):
                    shutil.rmtree(state)
            tree.scan()
            tree.disks.clear()  # a new temporary directory is no replaced disk
            self._channel.send({"do": "receive"})
            left.update(Sender(self._channel, tree, SyncOptions()).batch().left)
            self._channel.send({"do": "end"})


class MountSource(Source):
    def watch(self) -> None:
        threading.Event().wait()  # each destination polls

    def destination(self, address: Address, options: SyncOptions, connect: Connect) -> DestinationSync:
        self.scanned.set()
        return _MountSync(self, address, options, connect)


class _MountSync(DestinationSync):
    def __init__(self, source: MountSource, address: Address, options: SyncOptions, connect: Connect) -> None:
        super().__init__(Tree(source.typed), source.typed, address, options, connect)
        self._plan = source.plan
        self._but = [overlay.path[1:] for overlay in source.overlays]
        # Only on request, because each worker would otherwise collect the checkpoints of all others.
        self._keeps_pulling = bool(source.plan.reconcile_seconds)
        self._pull_seconds = source.plan.reconcile_seconds or RECONCILE_SECONDS
        self._result: Head = {"warnings": {}, "count": 0}

    def once(self) -> None:
        next(self._passes(), None)

    def keep(self, on_result: Callable[[DestinationSync, Outcome | None], None]) -> None:
        seconds = SCAN_SECONDS
        while self._rest(0):
            before = self.why
            reported = False
            for outcome in self._passes():
                seconds = SCAN_SECONDS
                self.outcome = outcome._replace(changes={})
                has_news = outcome.changes or self._result["warnings"].keys() - self._warned
                if has_news or not reported:  # the first pass may have only failures
                    on_result(self, outcome)
                reported = True
            if self.why != before:
                on_result(self, None)
            time.sleep(seconds)
            seconds = min(2 * seconds, RETRY_SECONDS_SLOW)

    def _rest(self, seconds: float) -> bool:
        """Sleep, and then wait while the mirror is paused. Return whether it continues."""
        time.sleep(seconds)
        with self._changed:
            self._changed.wait_for(lambda: self._stopped or not self._paused)
        return not self._stopped

    def _passes(self) -> Iterator[Outcome]:
        """Yield the outcome of each pass until one fails."""
        try:
            for result in self._over_ssh() if self.address.ssh else self._on_node():
                self._result = result
                self.outcome = Outcome(*result["outcome"])
                self.state, self.why = "equal", NO_REASON
                if self.outcome.changes:
                    self._changed_at = time.time()
                    self._past_bytes += sum(size for _, size in self.outcome.changes.values())
                yield self.outcome
        except TRANSFER_ERRORS as error:
            self.state = "refused" if isinstance(error, EndpointError) else "away"
            self.why = mirror_reason(error)

    def _open(self, channel: Channel, pull: bool = True) -> Head:
        mount = {"path": self.address.path, "url": self._typed, "but": self._but, "take_over": self._options.take_over}
        answer = channel.open({"do": "mount", "mount": mount | {"pull": pull}})
        self.path = answer["path"]
        self._options = self._options._replace(take_over=False)
        return answer

    def _on_node(self) -> Iterator[Head]:
        pull = True
        while not self._stopped:
            with self._connect(self.address) as channel:
                result = self._open(channel, pull)
            pull = self._keeps_pulling or result["incomplete"]
            yield result
            self._rest(self._pull_seconds)

    def _over_ssh(self) -> Iterator[Head]:
        location = location_of(self._typed, Path(self._plan.directory))
        control = RequestControl(paced(self._plan.bytes_per_second))
        with self._connect(self.address) as channel, open_bucket(location, control) as bucket:
            self._open(channel)
            unfinished = UnfinishedFiles()
            pull_at = 0.0
            failed: dict[str, str] = {}  # the downloads, which stay reported until the next attempt
            while not self._stopped:
                began = time.monotonic()
                work = MountPass(_SshDirectory(channel), bucket, everything=began >= pull_at)
                pause_seconds = max(SCAN_SECONDS, (time.monotonic() - began) * SCAN_SHARE)
                work.push(unfinished)
                if began >= pull_at:
                    failed = work.pull(self._but)
                    pull_at = time.monotonic() + self._pull_seconds if failed or self._keeps_pulling else math.inf
                work.outcome.left.update(failed)
                yield work.result()
                self._rest(min(pause_seconds, self._pull_seconds))

    def _warnings(self) -> dict[str, str]:
        return dict(self._result["warnings"])

    def facts(self, named_max: int | None = NAMED_MAX) -> JsonObject:
        facts = super().facts(named_max)
        if facts["state"] == "behind" and not self.outcome.left:  # an empty bucket is no error
            facts |= {"state": "equal", "why": NO_REASON}
        return facts | {"files": self._result["count"]}
