"""`spore verify --store` names the files of a backup that the reader cannot return."""

from pathlib import Path

import pytest

from node.base.ipc.errors import CommandError
from node.cli.cmd.verify import _verify_stores
from node.reader.backups.ssh_index import FILE, note, remote_name
from node.reader.store import Reader
from protocol.chunks import digest_of
from protocol.values import Record
from tests.support.disks.trees import write

FIRST, SECOND = (Record(f"game/{name}.npz", 1, "a", *digest_of(b"1"), 1) for name in ("first", "second"))


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_file_is_named_if_its_only_line_in_the_index_is_damaged(tmp_path: Path, is_repeated: bool) -> None:
    for record in (FIRST, SECOND):
        write(tmp_path / remote_name(record), b"1")
    lines = [note(FIRST), note(SECOND)[:-9], *[note(SECOND)] * is_repeated]
    (tmp_path / FILE).write_text("\n".join(lines))
    assert list(Reader([tmp_path]).troubles) == ([] if is_repeated else [tmp_path / remote_name(SECOND)])


def test_the_plain_objects_of_a_downloaded_bucket_are_named(tmp_path: Path) -> None:
    write(tmp_path / ".spore/README.txt", b"")
    write(tmp_path / FIRST.name, b"1")
    with pytest.raises(CommandError, match=FIRST.name):
        _verify_stores((tmp_path,), as_json=True)
