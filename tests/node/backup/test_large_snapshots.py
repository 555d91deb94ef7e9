"""Snapshots in a backup that exceed the limits on bundles and on deletions. The limits have their real values."""

import asyncio
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from node.backup.streams import archive, copier
from node.backup.streams.part_uploads import SSH_UPLOADS_AT_ONCE
from node.objectstore.values import InMemory
from node.reader.backups.layout import Snapshot
from protocol.chunks import digest_of
from protocol.composites import Numbers, Retirement
from tests.support.components.stream_backups import FOLDER, STREAM, Memory, epochs, pruned, record, snapshot, stored


@pytest.mark.costly
def test_shards_that_fill_several_bundles_or_fit_into_none_are_read_back(monkeypatch):
    sizes = [archive.BUNDLED_BYTES_MAX] * (2 * archive.BUNDLE_BYTES_MAX // archive.BUNDLED_BYTES_MAX)
    sizes += [archive.BUNDLED_BYTES_MAX + 1] * (SSH_UPLOADS_AT_ONCE + 1)
    contents = {}
    for rank, size in enumerate(sizes):
        content = bytes([rank]) * size
        digest, blake3 = digest_of(content)
        contents[replace(record(rank), digest=digest, blake3=blake3, size=size)] = content
    index = record(len(sizes), range(len(sizes)))
    contents[index] = b"%d" % len(sizes)

    async def with_content(context, in_thread, record, use):
        return use(InMemory(contents[record]))

    monkeypatch.setattr(copier, "with_content", with_content)
    monkeypatch.setattr(copier, "_read", lambda source: source.content)
    context = SimpleNamespace(core=SimpleNamespace(streams=None), backup_uploads=[])
    uploader = copier.StreamCopier(context, STREAM, target := Memory(), asyncio.to_thread)
    bundles = asyncio.run(uploader.store(list(contents)))
    uploader.archive.add_snapshot(Snapshot(tuple(contents), bundles))
    assert len(set(bundles.values())) == 3
    reader = archive.StreamReader(target, FOLDER)
    assert len(reader.survey().verified) == 1
    for each, content in contents.items():
        reader.read(each, (found := bytearray()).extend)
        assert found == content


@pytest.mark.costly
@pytest.mark.parametrize("is_slow", [False, True])
def test_a_save_of_hundreds_of_parts_is_deleted_in_batches_and_its_successor_stays(monkeypatch, is_slow):
    """A deleter stops before other nodes may take its marker for void, and reuse the parts that it names."""
    parts = archive.DELETED_AT_ONCE + 56
    old = snapshot(parts, *range(parts))
    kept = [0, *range(parts + 1, 2 * parts + 1)]
    new = snapshot(kept[-1], *kept[:-1])
    known = epochs(new, retirement=Retirement(kept[-1] + 1, Numbers.of(kept), author="a"))
    backup = stored(target := Memory(), old, new)
    if is_slow:
        later = time.monotonic() + 2 * archive.DELETING_SECONDS
        target.before_delete = lambda: monkeypatch.setattr(time, "monotonic", lambda: later)
    assert len(pruned(backup, known)) == len(kept) + 56 * is_slow
    assert list(backup.survey().verified.values()) == [new]
