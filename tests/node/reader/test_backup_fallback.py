"""`spore adopt` chooses between a database's snapshots and its whole copy in an SSH backup. The agent is a mock."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.commands.workflows.adopt import from_disk
from node.commands.workflows.adopt.submit import Delivery
from node.reader.backups.layout import REMOVED, Snapshot, folder_of, part_key
from node.reader.backups.ssh_index import FILE, note, remote_name
from protocol.chunks import digest_of
from protocol.values import Record
from tests.support.components.stream_backups import STREAM, snapshot
from tests.support.disks.trees import write

NAME = "game/a/play.db"


@pytest.mark.parametrize("state", ["intact", "damaged", "marked by 0.7.0"])
def test_the_whole_copy_is_adopted_unless_an_intact_snapshot_replaces_it(tmp_path: Path, monkeypatch, state) -> None:
    part, index = (replace(each, name=each.name.replace(STREAM, NAME)) for each in snapshot(1, 0).records)
    index = replace(index, meta=(*index.meta, ("pages", "sqlite")))
    folder = tmp_path / folder_of(NAME)
    key, content = Snapshot((part, index)).encode()
    write(folder / key, content)
    write(folder / part_key(part.digest), b"?" if state == "damaged" else b"0")
    write(folder / part_key(index.digest), b"1")
    if state == "marked by 0.7.0":
        write(folder / (key + REMOVED), b"")
    whole = Record(NAME, index.hlc, "a", *digest_of(b"whole"), 5)
    write(tmp_path / remote_name(whole), b"whole")
    write(tmp_path / FILE, note(whole).encode())
    monkeypatch.setattr(from_disk, "StreamAdoption", streams := Mock())
    monkeypatch.setattr(from_disk, "_is_there", lambda *_: False)
    monkeypatch.setattr(Delivery, "deliver", deliver := Mock())

    delivery = Delivery(Mock(directory=tmp_path))
    errors = from_disk.adopt_disk(delivery, tmp_path, None)
    assert (streams.called, deliver.called) == (state == "intact", state != "intact")
    assert [NAME in error for error in errors] == [True] * (state == "damaged")
    assert (NAME in delivery.marked) == (state == "marked by 0.7.0")
