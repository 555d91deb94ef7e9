"""A backup's document beyond its limit on bytes. The limit is lowered, because no writer can reach it."""

from node.reader.backups import layout
from tests.support.components.stream_backups import NEW, Memory, epochs, pruned, stored


def test_a_document_that_is_too_long_is_no_copy_and_its_parts_stay(monkeypatch):
    backup = stored(target := Memory(), NEW)
    monkeypatch.setattr(layout, "DOCUMENT_BYTES_MAX", 400)
    reopened = stored(target)
    assert not reopened.survey().verified
    assert pruned(reopened, epochs(NEW)) == [1, 3, 4]
    monkeypatch.undo()
    assert list(backup.survey().verified.values()) == [NEW]
