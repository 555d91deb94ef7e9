"""Watches of folders: what cannot be watched is said once, however often scans come by; what we publish is no
news."""

import errno

from node.ingest.inotify import SAVED_MAX, Change, FileEvent, Watches
from node.ingest.open_files import SIZE_BYTES_MIN
from tests.support.blobstores import Bench
from tests.support.net import run


class Refusing:
    """An inotify that may watch nothing."""

    def add_watch(self, path, mask):
        raise PermissionError(errno.EACCES, "Permission denied", path)


def test_a_folder_that_cannot_be_watched_is_named_once(tmp_path, caplog):
    watches = Watches(tmp_path)
    watches._inotify = Refusing()
    for folder in ("private", "private", "theirs", "private"):
        watches.watch(folder, modifications=False)
    assert [record.args[0] for record in caplog.records] == ["private", "theirs"]


def test_a_name_that_we_gave_is_no_news_but_all_that_a_user_does_there_is(tmp_path):
    bench = Bench(tmp_path)
    theirs, ours = bench.write("theirs", b"a user's"), bench.root / "best.pth"

    async def story():
        watches = Watches(str(bench.root), bench.blobstore.is_own_link)
        watches.open()
        watches.watch("", modifications=False)
        bench.publish(bench.arrive(b"weights"), "best.pth")
        ours.unlink()
        ours.hardlink_to(theirs)
        try:
            assert await watches.notices() == [
                FileEvent(change, "best.pth") for change in (Change.GONE, Change.CREATED)
            ]
        finally:
            watches.close()

    run(story)


def test_of_the_latest_large_files_the_beginning_of_the_next_save_is_told_once(tmp_path):
    names = [f"{number}.pt" for number in range(SAVED_MAX + 1)]

    async def story():
        watches = Watches(str(tmp_path))
        watches.open()
        for name in (*names, "small.pt"):
            (tmp_path / name).touch()
            watches.watch_next_save(name, SIZE_BYTES_MIN - (name == "small.pt"))
        for name in ("small.pt", names[0], names[1], names[1], names[-1]):
            (tmp_path / name).write_bytes(b"anew")
        try:
            assert await watches.notices() == [FileEvent(Change.CREATED, name) for name in (names[1], names[-1])]
        finally:
            watches.close()

    run(story)
