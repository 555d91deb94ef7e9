"""`spore run --to`: a private one-node cluster that backs up to a bucket, and the run's lease in that bucket.

The lease is the object `.spore/runs/NAME.json`. Its writer changes `beat` regularly, so another machine can tell a
live writer from a destroyed one without trusting any clock. Conditional writes decide between two machines that start
at once; where a store ignores them, the loser finds the other's token at its next beat.
"""

import json
import math
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

from node.base.host.atomic_files import make_node_folder, replace_file
from node.base.host.daemon_calls import finishes_within
from node.base.ipc.errors import CommandError
from node.base.ipc.runs import DIRECTORY, INTERRUPTED, RUNNING, STOPPED
from node.commands.workflows import HOSTS_FILE
from node.commands.workflows.background import has_identity, is_locked
from node.commands.workflows.errors import command_errors, usage_errors
from node.config import ConfigError, load_fleet
from node.config.storages import PRIVATE_CLUSTER, PRIVATE_ROLE
from node.objectstore.bucket import Bucket
from node.objectstore.configured import location_of
from node.objectstore.locations import FILE, Location, settings_of
from node.objectstore.opening import open_bucket
from node.objectstore.uploads import MultipartUpload
from node.objectstore.values import (
    ANYTHING,
    RETRY_SECONDS,
    BucketDeniedError,
    BucketError,
    Info,
    InMemory,
    ObjectConflictError,
    UnsupportedRequestError,
)
from node.reader.backups.layout import folder_of
from protocol.errors import Code
from protocol.retention.collector.entries import group_prefix
from protocol.streams.summary import stream_of
lazy from node.peers.pki.identity import IdentityError, init_identity

BEAT_SECONDS = 5.0  # a day of beats costs about ten cents on S3
SILENT_SECONDS = 3 * BEAT_SECONDS  # a writer that misses this many beats is gone
STALE_SECONDS = 600.0  # a lease that is this old by our clock needs no observation; clocks differ by less
POLL_SECONDS = 1.0
RELEASE_SECONDS = RETRY_SECONDS + SILENT_SECONDS  # outlasts the retries of a request; a hard NFS mount never gives up
LIVE_SECONDS = 60.0  # `spore runs` shows a run as interrupted if its lease is older by our clock
LEASES = ".spore/runs/"
LEASE_BYTES = 1024  # it is padded, because a FUSE client may cut a new version to the size that it has cached
TRASH = "files/.spore/trash"
DISK_LIMITS = {"max_disk_usage_percent": 99, "min_free_disk_percent": 1}  # the node stores nothing for others


def private_node(data: Path, location: Location, run: str) -> Path:
    """Prepare and return the data directory of the node that stores one run in one bucket. Later attempts reuse it."""
    directory = data / "runs" / _node_name(location, run)
    prepare_node(directory, location, uploads=True)
    _take_over_trash(directory)
    return directory


def _take_over_trash(directory: Path) -> None:
    """Move the trash of the stopped runs' nodes to this one, because only a running agent frees it for a trainer."""
    for trash in directory.parent.glob(f"*/{TRASH}"):
        owner = trash.parents[2]
        if not (owner == directory or is_locked(owner) or is_locked(directory)):
            with suppress(OSError):
                for entry in trash.iterdir():
                    os.renames(entry, directory / TRASH / entry.name)


def link_trash(directory: Path, run: str) -> None:
    """Give a temporary node this machine's trash of a run, which has the saves that never reached the bucket."""
    for entry in directory.parent.glob(f"[!.]*/{_trash_pattern(run)}"):
        with suppress(OSError):
            (directory / TRASH).mkdir(parents=True, exist_ok=True)
            os.link(entry, directory / TRASH / entry.name)


def roots_with_trash(data: Path, run: str) -> set[Path]:
    """Return the roots of this machine's private nodes whose trash has snapshots of a run."""
    roots = {entry.parents[2] for entry in data.glob(f"runs/[!.]*/{_trash_pattern(run)}")}
    return {root for root in roots if os.path.exists(root / ".spore/store")}  # its agent may have failed to start


def purge_trash(data: Path, location: Location, run: str) -> None:
    """Delete a run's entries from the trash of its node on this machine."""
    for entry in (data / "runs" / _node_name(location, run)).glob(_trash_pattern(run)):
        with suppress(OSError):
            entry.unlink()


def _trash_pattern(run: str) -> str:
    return f"{TRASH}/*-{group_prefix(stream_of(run))}*-*"


def _node_name(location: Location, run: str) -> str:
    """Each volume at a path gets its own node, because a node remembers what it has stored."""
    volume = f".{location.profile}" if location.scheme == FILE else ""
    return f"{run}-{sha256(str(location).encode()).hexdigest()[:8]}{volume}"


def has_used_other_volume(data: Path, location: Location, run: str) -> bool:
    """Whether this machine has stored a run at a directory's path, but never on the volume that is there now."""
    name = _node_name(location, run)
    used = [node.name for node in data.glob(f"runs/{name.removesuffix(location.profile)}*")]
    return bool(used) and name not in used


def prepare_node(directory: Path, location: Location, uploads: bool) -> None:
    """Write the hosts file and identity of a node whose only storage is a bucket, unless its agent is running.

    With `--to` the user has set up no cluster, but an agent needs both to start. A running agent may be serving another
    command, so its files stay.
    """
    with usage_errors(IdentityError, ConfigError, writing=directory):
        make_node_folder(directory)
        if is_locked(directory):
            return
        node = f"run-{secrets.token_hex(4)}"  # each machine's records need an origin of their own
        if has_identity(directory):
            node = next(iter(load_fleet(directory).hosts))
        text = json.dumps(_hosts_file(node, location, uploads), indent=2)
        replace_file(directory / HOSTS_FILE, text.encode(), mode=0o644)
        if not has_identity(directory):
            init_identity(directory, PRIVATE_CLUSTER, node, now=time.time())


def _hosts_file(node: str, location: Location, uploads: bool) -> dict[str, Any]:
    """Return the configuration of a one-node cluster. It backs up to a bucket continuously, or only on request.

    The latter serves holds and rollbacks. Its backup could prune snapshots while the run is live on another machine.
    """
    storage: dict[str, Any] = {"url": str(location), **settings_of(location)}
    routing = {"allowed_external_storage": [storage], "bandwidth_limit": "none", **DISK_LIMITS}
    if uploads:
        storage["schedule"] = "live"
    else:
        routing["exclude_from_sync"] = [node]  # such a node runs no scheduled backup
    with socket.create_server(("127.0.0.1", 0)) as probe:  # an agent must listen, although it has no peer
        free_port = probe.getsockname()[1]
    hosts = {node: {"listen": f"127.0.0.1:{free_port}", "issuer": True, "role": PRIVATE_ROLE}}
    return {"cluster": PRIVATE_CLUSTER, "sync_routing": routing, "hosts": hosts}


@contextmanager
def bucket_at(url: str, data: Path) -> Iterator[Bucket]:
    """Open the bucket of `--to`, and turn the block's BucketError into a CommandError."""
    with usage_errors(ValueError):
        location = location_of(url, data)
    with command_errors(BucketError), open_bucket(location) as bucket:
        try:
            yield bucket
        finally:
            bucket.control.abort()  # a download may still run in another thread


def try_rights(bucket: Bucket, run: str, say: Callable[[str], None]) -> None:
    """Write and delete an object. Raises BucketError, unless only the deletion is denied. The lease tries the rest."""
    key = bucket.location.key(f"{folder_of(stream_of(run))}probe")
    bucket.put(key, b"", ANYTHING)
    if bucket.location.scheme == "gs":  # only there, multipart uploads need a right of their own
        with suppress(UnsupportedRequestError):
            MultipartUpload(bucket, key, InMemory(b"probe"), "probe").begin()
            bucket.drop_uploads(key)
    try:
        bucket.delete(key)
    except BucketDeniedError as error:
        say(f"warning: old saves will stay in the bucket, because {error}")


def run_names(bucket: Bucket) -> list[str]:
    """List the runs in a bucket, by the leases that they have there. Raises BucketError."""
    prefix = bucket.location.key(LEASES)
    keys = [info.key.removeprefix(prefix) for info in bucket.objects(prefix)]
    return sorted(key.removesuffix(".json") for key in keys if key.endswith(".json") and "/" not in key)


def lease_key(bucket: Bucket, run: str) -> str:
    return bucket.location.key(f"{LEASES}{run}.json")


def directory_streams(bucket: Bucket, run: str) -> list[str]:
    """Return the streams of a run's directories, as far as its lease names them. Raises BucketError."""
    lease = BucketLease(bucket, run, say=lambda message: None)
    with suppress(DamagedLeaseError):
        lease.read()
    return list(map(stream_of, (run, *lease.watches)))


class DamagedLeaseError(BucketError):
    """A lease cannot be parsed. That stops a writer, but not a reader."""


class BucketLease:
    """The right to write a run in a bucket. Methods raise BucketError if the bucket cannot be used."""

    def __init__(self, bucket: Bucket, run: str, say: Callable[[str], None], command: str = "") -> None:
        """`command` is the writer's redacted command line."""
        self._bucket = bucket
        self._key = lease_key(bucket, run)
        self._run = run
        self._say = say
        self._own = {"token": secrets.token_hex(8), "node": socket.gethostname(), "beat": 0, "command": command}
        self._ended = threading.Event()
        self._writing = threading.Lock()
        self.state = ""  # as `read` last found it
        self.command = ""  # likewise
        self.watches: set[str] = set()  # the names under which the run's further directories are stored

    def read(self) -> tuple[Info | None, dict[str, Any]]:
        """Fetch the lease, and update the attributes. Returns its version and its fields, or None and {}.

        The version lets the next write be conditional, so that only one of two machines that start at once gets the
        lease.
        """
        version, content = self._bucket.get(self._key) or (None, b"{}")
        try:
            lease = dict(json.loads(content))
        except ValueError, TypeError:
            message = f"{self._bucket.named(self._key)} is damaged; delete it if the run is not live elsewhere"
            raise DamagedLeaseError(message) from None
        self.state = str(lease.get("state", ""))
        self.command = lease.get("command", "")
        stated = lease.get("watches")
        if isinstance(stated, list):
            of_this_run = {name for name in map(str, stated) if name.startswith(self._run + DIRECTORY)}
            self.watches = self.watches | of_this_run  # a new set, because another thread may be reading the old one
        return version, lease

    def run_fields(self) -> dict[str, Any]:
        """Return the fields of `spore runs` that the lease states, or {} if there is no such run.

        A running writer that has not renewed the lease for a while is shown as interrupted.
        """
        _, lease = self.read()
        if not lease:
            return {}
        is_silent = _age_seconds(lease, unknown=math.inf) > LIVE_SECONDS
        state = INTERRUPTED if self.state == RUNNING and is_silent else self.state
        exit_code = lease["exit"] if type(lease.get("exit")) is int else None
        return {"state": state, "node": str(lease.get("node", "")), "exit_code": exit_code}

    def acquire(self) -> None:
        """Take the lease. Raises CommandError if its writer still renews it, or if another machine takes it first.

        Two writers would mix their snapshots in the bucket. A destroyed machine never releases the lease, so one that
        says "running" is taken once it has stopped changing.
        """
        version, lease = self.read()
        if version is None:  # every beat is an overwrite, so the write below must be one too
            with suppress(ObjectConflictError):
                self._write(None, STOPPED)
            version, lease = self.read()
        may_be_live = self.state == RUNNING and _age_seconds(lease, unknown=0.0) <= STALE_SECONDS
        has_live_writer = may_be_live and self._changes_soon(lease)
        if not has_live_writer:
            with suppress(ObjectConflictError):
                self._write(version, RUNNING)
                return
        _, current = self.read()
        message = f"the run {self._run} is live on {current.get('node')}; stop it there first, or use another --name"
        raise CommandError(message, code=Code.CONFLICT)

    def _changes_soon(self, lease: dict[str, Any]) -> bool:
        """Poll the lease for several beats, and return whether it changes. That proves a live writer without clocks."""
        until = time.monotonic() + SILENT_SECONDS
        self._say(f"checking for {SILENT_SECONDS:g} s that {self._run} is no longer live on {lease.get('node')}")
        while time.monotonic() < until:
            time.sleep(POLL_SECONDS)
            _, current = self.read()
            if current != lease:
                return True
        return False

    @contextmanager
    def held_for_rollback(self) -> Iterator[None]:
        """Hold the lease for a rollback, after which the run is stopped. After an error, its state is as before.

        The lease keeps an attempt on another machine from writing the run meanwhile.
        """
        _, before = self.read()
        if not before:
            message = f"`spore run --to` has stored no run {self._run} there; check the name and the URL"
            raise CommandError(message, code=Code.NOT_FOUND)
        self.acquire()
        taken_by: list[str] = []
        self.start_renewing(taken_by.append)
        try:
            yield
        except BaseException:
            state = before.get("state", STOPPED)
            self.release(INTERRUPTED if state == RUNNING else state, before.get("exit", 0))
            raise
        self.release(STOPPED, 0)
        if taken_by:
            message = f"{taken_by[0]} has started the run {self._run} meanwhile; stop it there, and try again"
            raise CommandError(message, code=Code.CONFLICT)

    def add_watch(self, name: str) -> None:
        """Record a further directory's name at once, because a restore finds it only through the lease."""
        with self._writing:
            self.watches = self.watches | {name}
            self._write_if_ours(RUNNING)

    def start_renewing(self, on_taken: Callable[[str], None]) -> None:
        """Renew the lease in a thread until `release`. `on_taken` gets the name of a machine that takes it over."""
        threading.Thread(target=self._renew, args=(on_taken,), name="bucket-lease", daemon=True).start()

    def _renew(self, on_taken: Callable[[str], None]) -> None:
        """Rewrite the lease at each beat, until it is released or another machine has it.

        The changes show other machines that this writer is alive. Without them, the next attempt would take the run
        over.
        """
        while not self._ended.wait(BEAT_SECONDS):
            with suppress(BucketError), self._writing:  # the agent reports a failing bucket
                if self._ended.is_set():  # a beat must not overwrite the final state
                    return
                if other_writer := self._write_if_ours(RUNNING):
                    on_taken(other_writer)
                    return

    def release(self, state: str, code: int) -> None:
        """Stop renewing, and record how the run ended unless another machine has it. A failure is only reported.

        The next attempt reads this state to learn whether the run has finished, and need not wait to see whether this
        writer is alive.
        """
        self._ended.set()
        if not finishes_within(RELEASE_SECONDS, "bucket-release", self._record_end, state, code):
            self._say(f"the bucket does not answer, and may not record that the run is {state}")

    def _record_end(self, state: str, code: int) -> None:
        try:
            with self._writing:
                self._write_if_ours(state, exit=code)
        except BucketError as error:
            self._say(f"the bucket does not record that the run is {state}: {error}")

    def _write_if_ours(self, state: str, **more: int) -> str:
        """Write the lease and return "" if it is still ours. Otherwise return the name of the machine that has it."""
        info, lease = self.read()
        if lease and lease.get("token") != self._own["token"]:
            return str(lease.get("node") or "another machine")
        self._write(info, state, **more)
        return ""

    def _write(self, replaces: Info | None, state: str, **more: int) -> None:
        """Write the lease with a new beat. Raises ObjectConflictError if the bucket no longer has `replaces`."""
        self._own["beat"] = secrets.randbits(32)
        watches = {"watches": sorted(self.watches)} if self.watches else {}
        content = json.dumps({**self._own, **watches, "state": state, "time": time.time(), **more}, ensure_ascii=False)
        self._bucket.put(self._key, content.encode(errors="replace").ljust(LEASE_BYTES), replaces)


def _age_seconds(lease: dict[str, Any], unknown: float) -> float:
    """Return the time since a lease's last beat, by this machine's clock."""
    written = lease.get("time")
    return time.time() - written if isinstance(written, float) else unknown
