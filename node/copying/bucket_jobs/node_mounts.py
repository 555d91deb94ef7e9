"""The bucket mounts of a node. Its agent copies their files, so that they do not depend on the user's machine.

Each pass requires that both the directory and the bucket are writable by this node's hosts file.
"""

import json
import os
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from functools import cache
from typing import TYPE_CHECKING

from node.base.host.atomic_files import replace_file
from node.base.host.daemon_calls import start_thread
from node.copying.bucket_jobs.job_records import MOUNTS_FILE
from node.copying.bucket_jobs.jobs import TransferError
from node.copying.bucket_jobs.mounts import (
    NOT_DELETED,
    SCAN_SECONDS,
    SCAN_SHARE,
    Files,
    MountPass,
    download_objects,
    upload_files,
)
from node.copying.bucket_jobs.permissions import allowed
from node.copying.bucket_jobs.rpc_client import AgentRateLimiter
from node.copying.bucket_jobs.runner import TRANSFER_ERRORS
from node.copying.bucket_jobs.unfinished_files import UnfinishedFiles
from node.copying.mirror.endpoint.channel import Head, reason
from node.copying.mirror.endpoint.destination import owner_of
from node.copying.mirror.endpoint.mount_point import MountPoint
from node.copying.mirror.endpoint.source_file import BEING_WRITTEN
from node.copying.mirror.permissions import node_access
from node.objectstore.bucket import Bucket
from node.objectstore.opening import open_bucket
from node.objectstore.values import Info, RequestControl
from protocol.effects import Report

if TYPE_CHECKING:
    from node.context.context import AgentContext

PAUSE_SECONDS_MAX = 30.0  # between scans, however many files a mount has
RETRY_SECONDS = 15.0  # after a failure, because each attempt costs requests
_MOUNTS_FILE_LOCK = ""  # a key in `_locks` that is no mount's path


class _Directory(MountPoint):
    """A `MountDirectory` on this machine. Both methods add their failures to `left`, with a reason for each name."""

    def upload(self, bucket: Bucket, files: Files, left: dict[str, str]) -> Files:
        return upload_files(bucket, self.tree.real, files, left)

    def download(self, bucket: Bucket, objects: Mapping[str, Info], left: dict[str, str]) -> None:
        left.update(download_objects(bucket, self.path, objects, self.access))


class NodeMounts:
    """Uploads each mount's new files in a thread of its own. All methods block and are thread-safe."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._file = context.directory / MOUNTS_FILE
        self._locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)  # by path
        self._unfinished: defaultdict[str, UnfinishedFiles] = defaultdict(UnfinishedFiles)
        self._mounts: dict[str, Head] = {}  # the "url" and "but" of each path, as in the file
        self._warned_of_deletion: set[str] = set()  # by path
        try:
            self._mounts = json.loads(self._file.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            self._warn(f"{self._file} cannot be read ({reason(error)}); run `spore mirror --task` again")
        for path in self._mounts:
            start_thread("mount", self._push_forever, path)

    def mount(self, path: str, url: str, but: list[str], take_over: bool, pull: bool) -> Head:
        """Register a mount, and copy its files. Raises TransferError and ValueError.

        `but` has the paths of deeper mounts, which are skipped. With `pull`, the bucket's objects are downloaded too.
        """
        try:
            directory = self._mount_point(path, url, but)
            with self._locks[directory.path], self._open_bucket(url) as bucket:
                is_new = owner_of(directory.path) != directory.owner
                pull |= is_new  # a new mount always downloads
                directory.claim(take_over)
                self._save_mount(directory.path, {"url": url, "but": but})
                work = MountPass(directory, bucket, everything=pull)
                work.push(self._unfinished[directory.path])
                failed = work.pull(but) if pull else {}
                work.outcome.left.update(failed)
        except TRANSFER_ERRORS as error:
            raise TransferError(f"{url} cannot be mounted: {reason(error)}") from None
        return {"path": directory.path, "incomplete": bool(failed), **work.result()}

    def urls(self) -> dict[str, str]:
        """Return the bucket of each mounted directory."""
        return {path: mount["url"] for path, mount in self._mounts.items()}

    def _save_mount(self, path: str, mount: Head) -> None:
        """Write a mount to the file, so that it survives a restart. Start the thread of a new one."""
        with self._locks[_MOUNTS_FILE_LOCK]:
            is_new = path not in self._mounts
            mounts = self._mounts | {path: mount}
            replace_file(self._file, json.dumps(mounts).encode())
            self._mounts = mounts
        if is_new:
            start_thread("mount", self._push_forever, path)

    def _push_forever(self, path: str) -> None:
        """Upload a mount's new files periodically. A failure is reported once, for as long as it stays the same."""
        last_failure = ""
        while True:
            began_cpu_seconds = time.thread_time()
            unstored = self.push(path, confirm=False)
            failures = (f"{files[0]} {why}" for why, files in unstored.items() if BEING_WRITTEN not in why)
            failure = next(failures, "")
            if failure not in ("", last_failure):
                self._warn(failure)
            last_failure = failure

            # The pause grows with the cost of the scan, so that a large mount does not occupy a core.
            cpu_seconds = time.thread_time() - began_cpu_seconds
            pause_seconds = min(PAUSE_SECONDS_MAX, cpu_seconds * SCAN_SHARE)
            pause_seconds_min = RETRY_SECONDS if failure else SCAN_SECONDS
            time.sleep(max(pause_seconds, pause_seconds_min))

    def _warn(self, message: str) -> None:
        self._context.report_from_thread(Report("warning", "mount_failed", message))

    def push(self, path: str, confirm: bool) -> dict[str, list[str]]:
        """Upload a mount's new files, and return the paths that the bucket lacks, by reason.

        With `confirm`, also check that the bucket still has the files that were uploaded earlier.
        """
        with self._locks[path]:
            url = self._mounts[path]["url"]
            if not os.path.isdir(path):
                return {}
            try:
                directory = self._mount_point(path, **self._mounts[path])
                if directory.path != path:  # a local user must not choose what the agent uploads
                    raise TransferError("its path has become a symlink; remove that")
                if owner_of(path) not in ("", directory.owner):  # a mirror has taken it over
                    return {}
                with self._open_bucket(url) as bucket:
                    work = MountPass(directory, bucket, everything=confirm)
                    work.push(self._unfinished[path])
                    if confirm:
                        work.confirm()
            except TRANSFER_ERRORS as error:
                return {f"is not confirmed by {url}: {reason(error)}": [path]}
        if work.has_deleted and path not in self._warned_of_deletion:
            self._warned_of_deletion.add(path)
            self._warn(f"{path} is a mount of {url}: {NOT_DELETED}")
        unstored = defaultdict(list)
        for name, why in work.outcome.left.items():
            unstored[f"is not in {url}: {why}"].append(f"{path}/{name}")
        return unstored

    def _mount_point(self, path: str, url: str, but: list[str]) -> _Directory:
        access = node_access(self._context)._replace(who=self._context.node)
        return _Directory(path, url, but, access)

    @contextmanager
    def _open_bucket(self, url: str) -> Iterator[Bucket]:
        """Open a bucket under the agent's rate limit, if the hosts file lets this node write to it."""
        context = self._context
        location = allowed(context.fleet.routing_for(context.node), url, writes=True)
        with (
            closing(AgentRateLimiter(context.directory, url)) as rate_limiter,
            open_bucket(location, RequestControl(rate_limiter)) as bucket,
        ):
            yield bucket


_instance = cache(NodeMounts)
_creating = threading.Lock()  # `cache` alone may construct two instances if two threads call it at once


def mounts_of(context: AgentContext) -> NodeMounts:
    """Return the agent's mounts. The first call starts their uploads."""
    with _creating:
        return _instance(context)
