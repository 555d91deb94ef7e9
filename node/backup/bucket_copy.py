"""Stores artifact versions in one bucket. All methods block and are thread-safe.

The key named after an artifact holds its newest uploaded version. That key is overwritten only by a conditional write,
and only after the old object was copied to a versioned key. So with any number of writers, an older version never
replaces a newer one and no version is lost. If the old object cannot be copied, it stays, and the new version is stored
under `.spore/newer/`.

A key per version beside the readable one would store everything twice, and bucket versioning is off by default. Only a
store without conditional writes gets both keys, because a slow writer can overwrite any version there.
"""

import json
from contextlib import suppress
from functools import partial

from node.backup.contents import read_range
from node.backup.store_limits import require_metadata, require_readable
from node.objectstore.backup_keys import Keys, has_record, metadata_of, record_in, version_after, version_in, version_of
from node.objectstore.bucket import Bucket
from node.objectstore.copies import copy, preserve
from node.objectstore.features import Features, check_access, probe
from node.objectstore.locations import FILE
from node.objectstore.uploads import WHOLE_BYTES_MAX, upload
from node.objectstore.values import (
    BucketError,
    Info,
    InMemory,
    ObjectConflictError,
    ObjectMissingError,
    Source,
)
from node.reader.backups.ssh_index import note, noted
from protocol.names import is_composite, is_folder
from protocol.values import Record, State
from storage.archive.layout import read_listing

RACES_MAX = 5  # consecutive races lost to other writers of a key; then the caller retries later
ALL_FEATURES = Features(conditions=True, metadata=True, copies=True, upload_listing=True)
README = b"""Written by spore. Every object beside this folder is the newest version of its name; a folder is a tar.
versions/ has the older ones, and may be emptied if this store has conditional writes.
`spore adopt` with the address of the folder above brings all back.
newer/ has versions that could not replace the object under their name. Do not delete them.
streams/ has the snapshots of watched directories and live databases. Do not delete single objects there.
"""


class ObjectUrl(str):
    """The URL of a verified object, with the ETag that it had then."""

    etag: str


class BucketCopy:
    """Reads and writes artifact versions in one bucket. Raises BucketError, and StoreError for local data.

    `path` is the artifact's path under the bucket's prefix. `is_newest` means that the cluster knows no newer version.
    """

    def __init__(self, bucket: Bucket) -> None:
        self.bucket = bucket
        self.keys = Keys(bucket.location.prefix)
        # A directory has only streams, which no missing feature weakens.
        self._features = ALL_FEATURES if bucket.location.scheme == FILE else None

    def probe(self) -> Features:
        """Raise unless the bucket can hold a backup. The first successful call also tests the store's features."""
        require_readable(self.bucket.location)
        self.bucket.stat(f"{self.keys.readme}.absent")  # S3 denies this without the list permission
        if self._features is None:
            features = probe(self.bucket, self.keys.readme, README)
            require_metadata(self.bucket.location, features)
            self._features = features
        else:
            check_access(self.bucket, self.keys.readme, README)
        return self._features

    def find(self, record: Record, path: str, is_newest: bool) -> ObjectUrl | None:
        """Return the URL of this version, or of a later one with the same content, or None if there is neither."""
        main_key = self.keys.newest(path, record)
        if record.state is not State.LIVE:
            return self._url_at(self.keys.removed(main_key, record), record)
        existing = self.bucket.stat(main_key)
        if url := self._url(existing, record):
            return url
        overflow_key = self.keys.newer(main_key, record)  # for a version that could not replace the main object
        if is_newest:
            if existing is None:
                return None  # the newest version belongs at the main key, whatever the other keys have
            if _may_overwrite(existing, record):
                return self._url_at(overflow_key, record)
            if _is_like(existing, record) and not existing.archived:
                return self._verified(existing)
        versioned_key = self.keys.kept(main_key, version_of(record))
        return self._url_at(versioned_key, record) or self._url_at(overflow_key, record)

    def put(self, record: Record, path: str, is_newest: bool, source: Source) -> ObjectUrl:
        """Upload a version. Return its URL once the bucket has verified the bytes and a lookup finds the version."""
        assert not is_composite(record.name), "a part must never be stored under the name of its stream"
        main_key = self.keys.newest(path, record)
        version = version_of(record)
        if not has_record(metadata_of(record)):
            self._create(self.keys.record(version), note(record).encode())
        if is_folder(record.name) and record.state is State.LIVE:
            self._create(self.keys.listing(main_key, record), _listing(source))

        for _ in range(RACES_MAX):
            before = self.bucket.stat(main_key)
            problem = None
            try:
                self._write(record, main_key, before, is_newest, source)
            except (ObjectConflictError, ObjectMissingError) as error:
                problem = error
            if url := self.find(record, path, is_newest):
                return url
            after = self.bucket.stat(main_key)
            has_key_changed = after != before
            has_other_version = version_in(after) not in (None, version)
            has_lost_race = has_key_changed and (problem is not None or has_other_version)
            if not has_lost_race:
                raise problem or BucketError(
                    f"{self.bucket.named(main_key)} was written, but the store does not report it"
                )
        raise BucketError(f"{self.bucket.named(main_key)} cannot be written: another writer keeps changing it")

    def has_since(self, record: Record, path: str) -> bool:
        """Return whether the key of a name has a version that is at least as new as `record`."""
        version = version_in(self.bucket.stat(self.keys.newest(path, record)))
        return version is not None and version.hlc >= record.hlc

    def record_at(self, key: str) -> Record | None:
        info = self.bucket.stat(key)
        return self.record_of(info) if info else None

    def record_of(self, info: Info) -> Record | None:
        """Return the artifact record in an object's metadata or side file, or None for a non-artifact object."""
        version = version_in(info)
        if version is None or has_record(info.metadata):
            return record_in(info.metadata)
        found = self.bucket.get(self.keys.record(version))
        return noted(found[1].decode(errors="replace")) if found else None

    def _write(self, record: Record, main_key: str, existing: Info | None, is_newest: bool, source: Source) -> None:
        if record.state is not State.LIVE:
            self._upload(self.keys.removed(main_key, record), record, InMemory(b""))
            return
        if self._url(existing, record):
            return
        if not (is_newest and _may_overwrite(existing, record)):
            self._upload(self.keys.kept(main_key, version_of(record)), record, source)
            return
        if existing is not None and not self._keep(existing):
            self._upload(self.keys.newer(main_key, record), record, source)
        elif not self.bucket.enforces_conditions:
            self._by_versioned_key(main_key, record, source, existing)
        elif self.bucket.location.scheme == "gs" and source.size > WHOLE_BYTES_MAX:
            self._by_temp_file(main_key, record, source, existing)
        else:
            self._upload(main_key, record, source, existing)

    def _keep(self, there: Info) -> bool:
        """Copy an object to `versions/`, so that overwriting it loses nothing. Return False if that is impossible."""
        version = version_in(there)
        key = self.keys.kept(there.key, version) if version else self.keys.found(there.key, there.etag)
        return preserve(self.bucket, there, key)

    def _by_versioned_key(self, key: str, record: Record, source: Source, replaces: Info | None) -> None:
        """Store a version in `versions/` first, so that it survives if a slower writer overwrites `key`."""
        versioned_key = self.keys.kept(key, version_of(record))
        kept = self.bucket.stat(versioned_key)
        if kept is None or kept.size != record.size or kept.archived:
            kept = self._upload(versioned_key, record, source, kept)
        if self._features is not None and self._features.copies:
            with suppress(BucketError):  # the upload below checks the condition again, and reports a lasting error
                copy(self.bucket, kept, key, replaces)
                return
        self._upload(key, record, source, replaces)

    def _by_temp_file(self, key: str, record: Record, source: Source, replaces: Info | None) -> None:
        """Upload to a temp key and copy it: GCS supports conditions on copies, but not on multipart uploads."""
        temp_file = self._upload(self.keys.temp_file(record), record, source)
        try:
            copy(self.bucket, temp_file, key, replaces)
        finally:
            with suppress(BucketError):
                self.bucket.delete(temp_file.key)

    def _upload(self, key: str, record: Record, source: Source, replaces: Info | None = None) -> Info:
        send = partial(upload, self.bucket, key, source, metadata=metadata_of(record), may_widen=True)
        version = record.digest.hex()
        uploaded = send(version, replaces)
        if uploaded.archived:  # the upload took an archived object of this version for its own result
            return send(version_after(uploaded, version), uploaded)
        return uploaded

    def _create(self, key: str, content: bytes) -> None:
        """Write an object unless it exists. An existing object is correct, since the key determines the content."""
        with suppress(ObjectConflictError):
            self.bucket.put(key, content)

    def _url_at(self, key: str, record: Record) -> ObjectUrl | None:
        return self._url(self.bucket.stat(key), record)

    def _url(self, there: Info | None, record: Record) -> ObjectUrl | None:
        if there is None or there.size != record.size or version_in(there) != version_of(record):
            return None
        return self._verified(there)

    def _verified(self, there: Info) -> ObjectUrl | None:
        if there.archived and there.size:  # an empty object has only metadata, which stays readable
            return None
        url = ObjectUrl(self.bucket.named(there.key))
        url.etag = etag_of(there)
        return url


def etag_of(info: Info) -> str:
    """Return a value that changes when an object is overwritten, also on a store without ETags."""
    return info.etag or str(info.modified)


def _may_overwrite(there: Info | None, record: Record) -> bool:
    """Return whether `record` may replace the object: it is absent, not written by spore, or not newer."""
    version = version_in(there)
    return version is None or version <= version_of(record)


def _is_like(there: Info, record: Record) -> bool:
    other = record_in(there.metadata)
    return other is not None and (other.name, other.digest, there.size) == (record.name, record.digest, record.size)


def _listing(archive: Source) -> bytes:
    """List a directory artifact, one line per entry: size, a tab, and the path as a JSON string."""
    entries = read_listing(archive.size, lambda size, offset: bytes(read_range(archive, size, offset))).entries
    lines = (f"{entry.size}\t{json.dumps(entry.path, ensure_ascii=False)}\n" for entry in entries)
    return "".join(lines).encode(errors="backslashreplace")
