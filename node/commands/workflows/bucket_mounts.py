"""Handles the buckets in a SkyPilot task's `file_mounts`, as described on SkyPilot's page "Cloud Buckets".

A COPY bucket is downloaded to this machine once, and then mirrored like any directory. A MOUNT bucket becomes a source
of the mirror (`mount_sync`). A node mounts it only if the hosts file allows that: a task file cannot decide where a
node sends its files.
"""

import os
import sys
from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path

from node.base.host.accounts import xdg_folder
from node.commands.workflows.mirror_output import note
from node.commands.workflows.task_settings import TaskSettings
from node.copying.bucket_jobs.local import download
from node.copying.bucket_jobs.mounts import NOT_DELETED, objects_in, too_large, upload_files
from node.copying.mirror.addresses import read_address
from node.copying.mirror.endpoint.access import has_reserved_name, login_access
from node.copying.mirror.endpoint.channel import ChannelBrokenError
from node.copying.mirror.endpoint.folder import joined
from node.copying.mirror.endpoint.mount_point import MountedFile
from node.copying.mirror.endpoint.tree import Tree
from node.copying.mirror.ignore_rules import Rules
from node.copying.mirror.plans import source_path
from node.copying.mirror.task_files import COPY, BucketMount, UnsupportedMountError, sky_pairs
from node.objectstore.bucket import Bucket
from node.objectstore.configured import location_of
from node.objectstore.locations import Location
from node.objectstore.opening import open_bucket
from node.objectstore.values import BucketError, BucketUnavailableError, RequestControl
from protocol import shell
from storage.portable.walk import files_below, ignore_error, remove_empty_folders
lazy from node.objectstore.boto import Settings

RULES = ".skyignore"
NO_BUCKET = ("NoSuchBucket", "ContainerNotFound")
PROBE_SECONDS = 10.0  # short, because a user is waiting
CONFIGURE = "run the command with --configure"


def task_pairs(
    task: Path,
    hosts: Sequence[str],
    envs: Mapping[str, str],
    directory: Path,
    dry: bool,
    configure: bool,
    excludes: Sequence[str],
) -> tuple[dict[str, list[str]], list[str]]:
    """Return the result of `sky_pairs`. Make the settings that the task needs, or print the command that does."""
    settings = TaskSettings(hosts, directory)
    mounts = BucketMounts(hosts, directory, settings, dry, configure, excludes)
    try:
        pairs, left = sky_pairs(task, hosts, mounts.source, envs, note)
        mounts.paths.update(read_address(text).path for texts in pairs.values() for text in texts)
    finally:  # also if nothing can be mirrored yet
        paths = {os.path.normpath(path) for path in mounts.paths if path.strip("/.")}
        lacking = sorted(path for path in paths | mounts.urls if not settings.allows(path))
        steps = [f"allow {', '.join(lacking)} on {settings.scope}"] * bool(lacking)
        steps += [f"create {url}" for url in sorted(mounts.absent)]
        if steps and (dry or not configure):
            words = [word for word in sys.argv[1:] if word not in ("--dry-run", "--configure")]
            note(f"to {' and '.join(steps)}, run `{shell.command('spore', *words, '--configure')}`")
    if lacking and configure and not dry:
        settings.allow(lacking)
        note(f"the hosts file now allows {', '.join(lacking)} on {settings.scope}; `spore config rollback` undoes that")
    return pairs, left


def cache_folder() -> Path:
    folder = xdg_folder("XDG_CACHE_HOME", "~/.cache") / "spore/buckets"
    folder.mkdir(parents=True, exist_ok=True)
    return folder


class BucketMounts:
    """Turns the buckets of one SkyPilot task into sources of a mirror, and collects the settings that they need."""

    def __init__(
        self,
        hosts: Sequence[str],
        directory: Path,
        settings: TaskSettings,
        dry: bool,
        configure: bool,
        excludes: Sequence[str],
    ) -> None:
        self._excludes = excludes
        self._over_ssh = any("@" in host for host in hosts)
        self._directory = directory
        self._settings = settings
        self._dry = dry
        self._configure = configure
        self.paths: set[str] = set()
        self.urls: set[str] = set()  # the buckets to mount
        self.absent: set[str] = set()  # the buckets to create

    def source(self, mount: BucketMount, place: str) -> str | None:
        """Return the URL to mount or the path of a download, or None if there is nothing to mirror."""
        if mount.mode != COPY and (url := self._backup_of(mount, place)):
            remedy = "remove its `link` from the hosts file and the nodes to get the bucket's files there too"
            if mount.sources:
                raise UnsupportedMountError(f"it is linked to a backup; {remedy}")
            note(f"job output in {place} goes to {url}; {remedy}")
            return None
        location = self._location(mount)
        self.paths.add(place)
        if mount.mode != COPY:
            try:
                return self._mounted(mount, location, place)
            except UnsupportedMountError as error:
                if not mount.exists:
                    raise
                note(f"{place} is a copy, not a mount, so what jobs write there is not protected; {error}")
        if self._dry:
            note(f"{location} would be fetched to this machine, and mirrored to {place}")
            return None
        return self._fetched(location)

    def _backup_of(self, mount: BucketMount, place: str) -> str:
        """Return the bucket's URL if `place` is the `link` of a backup to it on all hosts, else ""."""
        url = ""
        for routing in () if self._over_ssh else self._settings.routings.values():
            linked = (each.url for each in routing.allowed_external_storage if _same(each.link, place))
            if not (url := next((each for each in linked if each.endswith(mount.url.rstrip("/"))), "")):
                break
        return url

    def _location(self, mount: BucketMount) -> Location:
        """A bucket without a `store` is on S3, unless the nodes' `allowed_paths` have its name on another store."""
        known = (path.rstrip("/") for routing in self._settings.routings.values() for path, _ in routing.allowed_paths)
        url = mount.url
        if url.startswith(":"):
            url = next((path for path in known if path.endswith(url)), f"s3{url}")
        try:
            location = location_of(url, self._directory)
        except ValueError as error:
            raise UnsupportedMountError(f"it needs the `name` of a bucket: {error}") from None
        if mount.other_store and not Settings(location, os.environ).endpoint:
            raise UnsupportedMountError(f"set AWS_ENDPOINT_URL to the `endpoint` of {mount.other_store}")
        return location

    def _mounted(self, mount: BucketMount, location: Location, place: str) -> str | None:
        url = str(location).rstrip("/")
        is_allowed = self._configure or self._settings.allows(url)
        try:
            if not self._dry:
                self._prepare(mount, location, is_allowed)
        except BucketError as error:
            if error.store_code in NO_BUCKET and not mount.exists:
                self.absent.add(url)
                self.urls.add(url)
                raise UnsupportedMountError(f"{url} does not exist; {CONFIGURE}") from None
            may_pass = mount.exists and isinstance(error, BucketUnavailableError)  # no reason to make it a copy
            if (self._over_ssh or mount.sources) and not may_pass:
                raise UnsupportedMountError(str(error)) from None
            note(f"{error}; the mount is tried anyway")
        self.urls.add(url)
        if not is_allowed:
            raise UnsupportedMountError(f"the nodes may not write to {url}; {CONFIGURE}")
        note(f"in {place}, unlike with SkyPilot, {NOT_DELETED}")
        if self._dry:
            note(f"{url} would be mounted at {place}")
            return None
        if self._over_ssh:
            note(f"over SSH, what jobs write in {place} reaches {url} only while this command runs")
        return url

    def _prepare(self, mount: BucketMount, location: Location, is_allowed: bool) -> None:
        """Check the bucket, create it if asked to, and upload the mount's local sources. Raises BucketError."""
        with open_bucket(location, RequestControl(patience_seconds=PROBE_SECONDS)) as bucket:
            try:
                first = next(bucket.objects(location.prefix), None)
                if first and first.size and first.key == location.prefix:
                    raise UnsupportedMountError("its source is a single object")
            except BucketError as error:
                if error.store_code not in NO_BUCKET or mount.exists or not self._configure:
                    raise
                bucket.create()
                note(f"created {location}")
            for name, path in mount.sources if is_allowed else ():
                _upload_source(bucket, name, os.path.realpath(source_path(path)), self._excludes)

    def _fetched(self, location: Location) -> str:
        """Update the local cache of the bucket, downloading only the changes, and return its path."""
        mark = sha256(f"{location.endpoint} {location.url(location.folder)}".encode()).hexdigest()[:12]
        folder = cache_folder() / f"{location.bucket}-{mark}"
        names, single = _listed(location, folder)
        note(f"{location} is fetched once, to {folder}")
        failed = [each for each in download(location, folder, overwrite=True) if not has_reserved_name(each.name)]
        if failed:
            raise ChannelBrokenError(f"{location} cannot be fetched: {failed[0].error}")
        _keep_only(folder, names)
        if single:
            return str(folder / single)
        if RULES not in names:  # mirror every file, even if an ignore file in or above the cache excludes it
            (folder / RULES).write_text(f"!*\n/{RULES}\n")
        return str(folder)


def _listed(location: Location, folder: Path) -> tuple[set[str], str]:
    """Return the names under a location, and the file name if it is a single object. They must fit in `folder`."""
    room_bytes = max(0, login_access().room_bytes(str(folder.parent)))
    needed_bytes = 0
    names = set()
    try:
        with open_bucket(location) as bucket:
            one = bucket.stat(location.prefix) if location.prefix != location.folder else None
            below = () if one and one.size else bucket.objects(location.folder)
            for each in below:
                name = each.key.removeprefix(location.folder)
                names.add(name)
                if not (has_reserved_name(name) or os.path.lexists(f"{folder}/{name}")):
                    needed_bytes += each.size
                if needed_bytes > room_bytes:
                    raise ChannelBrokenError(f"{folder.parent}: {too_large(bucket, room_bytes)}")
    except BucketError as error:
        raise ChannelBrokenError(str(error)) from None
    single = "" if names else location.prefix.rpartition("/")[2]
    return names or {single}, single


def _keep_only(folder: Path, names: set[str]) -> None:
    """Delete the cached files that are no longer in the bucket."""
    for path in list(files_below(folder, ignore_error)):
        if path not in names:
            (folder / path).unlink()
    remove_empty_folders(folder)


def _upload_source(bucket: Bucket, name: str, path: str, excludes: Sequence[str]) -> None:
    """Upload the files of a source that are newer than their objects, so that a job's later version stays."""
    rules = Rules(path, excludes)
    tree = Tree(path) if os.path.isfile(path) else Tree(path, rules.skips)
    tree.entering = rules.enter
    tree.following = lambda target: None
    tree.scan()
    stored_at = {key: info.modified for key, info in objects_in(bucket)}
    files, paths = {}, {}
    for below in tree.entries:
        real = os.path.realpath(tree.real(below))
        key = (name or below) if tree.only else joined(name, below)
        if os.path.isfile(real) and (status := os.stat(real)).st_mtime >= stored_at.get(key, -1) + 1:
            files[key] = MountedFile(status.st_size, status.st_mtime_ns)
            paths[key] = real
    upload_files(bucket, paths.__getitem__, files, tree.left)
    for below, why in tree.left.items():
        raise ChannelBrokenError(f"{below} of {path} is not uploaded to {bucket.location}: {why}")


def _same(link: str, place: str) -> bool:
    return link.removeprefix("~/").rstrip("/") == place.removeprefix("~/").rstrip("/")
