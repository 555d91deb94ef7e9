"""The verifier on a volume whose times are whole seconds, once it can remember no more compared files."""

import os
from unittest.mock import Mock

from node.agent.verifier import root
from storage.blobstore.safe_paths import place_of, signature_of
from tests.support.disks.blobstores import record_of
from tests.support.disks.trees import write


def test_a_rewritten_file_is_found_among_more_files_than_are_remembered(tmp_path, monkeypatch):
    monkeypatch.setattr(root, "COMPARED_MAX", 2)
    monkeypatch.setattr(root, "tick_of", lambda _: root.COARSE_TICK_NS)
    record = record_of(b"old", hlc=1_000_000 << 16)
    places = {}
    for name in "abc":
        os.utime(path := write(tmp_path / name, b"old"), (1000, 1000))
        places[name] = place_of(name, record.digest, signature_of(path.stat()))
    context = Mock(store=Mock(root=tmp_path, own=tmp_path), blobstore=Mock(place_at=places.get))
    context.manifest.thread_catalog.sharers.return_value = [record]
    compared = set()
    assert root.rewritten_files(context, compared) == []
    (unremembered,) = places.keys() - {place.path for place in compared}
    os.utime(write(tmp_path / unremembered, b"new"), (1000, 1000))
    assert root.rewritten_files(context, compared) == [unremembered]
