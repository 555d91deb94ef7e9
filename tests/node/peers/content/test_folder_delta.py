"""Only the changed files of a directory artifact are sent, even if the others have moved within its archive."""

import shutil
from pathlib import Path

import pytest

from protocol.chunks import chunk_count
from protocol.effects import Pull
from protocol.values import ChunkRange, OfferItem
from tests.support.components.bulk_world import MIB, world_in
from tests.support.disks.blobstores import some_bytes
from tests.support.disks.folders import NAME, PATH, bring, read_folder, record_of, write_folder

FILES = {f"{number:03}.npz": some_bytes(30_000, number) for number in range(300)}
CHANGES = {
    "a file grows": FILES | {"001.npz": FILES["001.npz"] + b"more" * 300},
    "a file shrinks": FILES | {"001.npz": b"less"},
    "a file is new": FILES | {"0.json": b"{}"},
    "a file is gone": dict(list(FILES.items())[1:]),
    "a file in each chunk": FILES | {f"{number:03}.npz": b"other" * number for number in range(0, 300, 20)},
}


@pytest.mark.main
@pytest.mark.slow(cases=["a file in each chunk", "a file is gone", "a file is new"])
@pytest.mark.system
@pytest.mark.parametrize("change", CHANGES)
def test_files_that_only_moved_in_the_archive_are_not_sent(tmp_path: Path, change: str) -> None:
    with world_in(tmp_path) as world:
        near, far = world.node("a"), world.node("b")
        receiver, origin = near.blobs.bench, far.blobs.bench
        write_folder(origin.root / PATH, FILES)
        old = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
        receiver.publish(old, PATH)
        receiver.manifest.versions[NAME] = (old.digest,)
        shutil.rmtree(origin.root / PATH)
        write_folder(origin.root / PATH, CHANGES[change])
        accepted = origin.blobstore.accept_folder(PATH)
        origin.manifest.places[PATH] = accepted.place
        new = record_of(accepted, hlc=2)
        receiver.blobstore.reserve(2, [OfferItem(new)])
        near.transfers.pulling.pull(Pull(1, 2, new, "b", ChunkRange(0, chunk_count(new.size))))
        assert near.heard.pull_end(1).error == ""
        assert far.throttle.sent_bytes < new.size % MIB + 150_000  # the chunk with the listing is sent whole
        assert receiver.publish(new, PATH, old.digest).failed == ()
        assert read_folder(receiver.root / PATH) == CHANGES[change]
        assert receiver.read(old.digest) is not None
