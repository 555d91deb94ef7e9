"""Imports a data directory, a root, a downloaded bucket or an SSH backup through the reader, without writing to it."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.base.render.text import counted
from node.commands.workflows.adopt.same_names import apart_from_cluster
from node.commands.workflows.adopt.streams import StreamAdoption, streams_in
from node.commands.workflows.adopt.submit import Attempt, Content, Delivery
from node.commands.workflows.offline import lock_directory
from node.peers.pki.identity import CA_CERTIFICATE, IDENTITY_FOLDER
from node.reader.backups.layout import STREAMS
from node.reader.backups.ssh_index import FILE
from node.reader.content import Copy
from node.reader.store import NoStoreError, Reader
from node.reader.unnamed_records import unnamed_records
from protocol.clock import stamp_ms
from protocol.effects import Inline
from protocol.errors import Code
from protocol.names import called, is_composite
from protocol.retention.backup_controls import newest_controls
from protocol.streams.marks import is_paged
from protocol.values import NO_DIGEST, Digest, Record, State
from storage import presence
from storage.offline_disk import OfflineDisk


def adopt_disk(delivery: Delivery, source: Path, root: Path | None) -> list[str]:
    """Import the unreplicated artifacts first, then all others. Return a message for each read error."""
    disk = OfflineDisk()
    is_node = presence.is_dir(source / "wal")
    with ExitStack() as stack:
        if is_node:
            with suppress(OSError):  # a read-only disk cannot be locked, and no agent can run on it
                stack.enter_context(lock_directory(source, "it replicates its data itself"))
            try:
                disk.read(source)
            except OSError as error:
                raise CommandError(f"the WAL of {source} cannot be read: {error}", code=Code.WAL_ERROR) from error
        try:
            reader = Reader([root or source])
            root = reader.roots[0]
        except NoStoreError as error:
            if not is_node:
                raise CommandError(str(error), EXIT_USAGE) from None
            reader = Reader([])
            root = root or source / "files"
        delivery.is_backup = presence.is_file(root / FILE) or presence.is_dir(root / STREAMS)
        _DiskImport(delivery, reader, root, disk).run(_is_same_cluster(source, delivery.client.directory))
    troubles = disk.troubles + [f"{path}: {why}" for path, why in reader.troubles.items()]
    if disk.manifest.damage and not reader.journals:
        troubles.append(f"its manifest is damaged ({disk.manifest.damage}), so recovery may be incomplete")
    if not reader.roots and (not disk.manifest.records or any(row["why"] for row in delivery.rows)):
        troubles.append(f"{root} is not a root; pass that node's root with --root")
    if plain := reader.plain_objects():
        troubles.append(
            f"{counted(len(plain), 'plain object')} not adopted, such as {min(plain)}, because a download has no "
            "object metadata; adopt the bucket's URL, or store the files with `spore put`"
        )
    return troubles


class _DiskImport:
    def __init__(self, delivery: Delivery, reader: Reader, root: Path, disk: OfflineDisk) -> None:
        self._delivery = delivery
        self._reader = reader
        self._is_ssh_backup = presence.is_file(root / FILE)
        self._manifest = disk.manifest
        self._logged = {entry.record.key for entry in disk.entries}
        self._inline: dict[Digest, bytes] = {}
        reader.add(root, disk.manifest.records.values(), disk.manifest.files)
        for entry in disk.entries:
            files = {}
            if isinstance(entry.source, Inline):
                self._inline[entry.record.digest] = entry.source.content
            else:
                files[entry.source.place.path] = entry.record.digest
            reader.add(root, [entry.record], files)

    def run(self, is_same_cluster: bool) -> None:
        delivery = self._delivery
        reader = self._reader
        records = _undeleted(reader.records.values())
        if not reader.records or reader.troubles or self._manifest.damage:
            records += unnamed_records(reader)
        left_ms = 0  # another cluster has deleted none of this data, however old it is
        if is_same_cluster:
            left_ms = stamp_ms(max([self._manifest.last_hlc, *(journal.last_hlc for journal in reader.journals)]))
        else:
            records = apart_from_cluster(delivery.client, records)
        plain = [each for each in records if not is_composite(each.name) and self._has_content(each)]
        delivery.submit_missing((each for each in plain if each.key in self._logged), self._contents)
        whole_copies = {each.name: each.hlc for each in reversed(plain)} if self._is_ssh_backup else {}
        streamed = {}  # by name, the timestamp up to which its stream replaces the whole copies
        for ancestry, groups in streams_in(records):
            if groups and is_paged(index := groups[0][-1]) and (name := called(index.name)) in whole_copies:
                if all(reader.intact(record.digest) for record in groups[0]):
                    streamed[name] = index.hlc
                elif whole_copies[name] >= index.hlc:
                    reader.troubles[Path(name)] = "its snapshots are damaged, so only its whole copy was used"
                    continue
            StreamAdoption(delivery, self._contents, self._has_content, left_ms).run(ancestry, groups)
        if self._is_ssh_backup:
            delivery.marked = {called(each.name) for each in reader.retired} - streamed.keys()
            self._submit_newest(plain, streamed)
        else:
            delivery.submit_missing((each for each in plain if each.key not in self._logged), self._contents, left_ms)

    def _submit_newest(self, plain: list[Record], streamed: dict[str, int]) -> None:
        """An SSH backup has every version ever written, and files that were assembled from its streams."""
        for record in sorted(newest_controls(plain), key=lambda record: record.name):
            if record.hlc > streamed.get(record.name, -1) and not _is_there(self._delivery.client, record):
                self._delivery.deliver([Attempt(record, self._contents(record))])

    def _has_content(self, record: Record) -> bool:
        return record.digest != NO_DIGEST and next(self._contents(record), None) is not None

    def _contents(self, record: Record) -> Iterator[Content]:
        digest = record.digest
        if digest in self._inline:
            yield self._inline[digest]
        copies = self._reader.copies(digest)
        yield from copies
        if not copies and digest in self._reader.expected:
            yield Copy(digest, self._reader.expected[digest])  # its error names the missing file


def _undeleted(records: Iterable[Record]) -> list[Record]:
    """Return the live records, newest first, except those below a tombstone, which no other node may have."""
    deleted = set()
    live = []
    for record in sorted(records, key=lambda record: record.order, reverse=True):
        if record.state is State.DELETED:
            deleted.add(record.name)
        elif record.state is State.LIVE and record.name not in deleted:
            live.append(record)
    return live


def _is_same_cluster(source: Path, directory: Path) -> bool:
    """Whether two data directories trust a common certificate authority."""
    with suppress(OSError):
        theirs, ours = ((each / IDENTITY_FOLDER / CA_CERTIFICATE).read_bytes() for each in (source, directory))
        return theirs in ours or ours in theirs
    return False


def _is_there(client: Client, record: Record) -> bool:
    try:
        facts = client.ask("where", name=record.name)
    except AgentResponseError:  # the cluster does not know the name
        return False
    held = facts["logged"] or any(holder["state"] == "alive" for holder in facts["holders"])
    return held and facts["version"] >= record.hlc
