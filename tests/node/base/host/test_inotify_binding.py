"""The binding to inotify decodes every name, reports errors, and can be closed twice."""

import os
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from node.base.host.inotify import FOLDER_ONLY, IN_CREATE, IN_IGNORED, Inotify


@pytest.mark.parametrize("seed", range(3))
def test_any_names_arrive_in_order_over_several_reads(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    raw_names = [b"%d-" % number + random.randbytes(random.randrange(250)) for number in range(300)]
    names = [os.fsdecode(raw.replace(b"/", b"_").replace(b"\0", b"_")) for raw in raw_names]
    with closing(Inotify()) as inotify:
        watch = inotify.add_watch(str(tmp_path), IN_CREATE)
        for name in names:
            (tmp_path / name).touch()
        first = inotify.read(1)
        assert 0 < len(first) < len(names)
        assert first + inotify.read(1_000) == [(watch, IN_CREATE, name) for name in names]


def test_a_symlink_is_not_watched_as_a_directory(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path)
    with closing(Inotify()) as inotify, pytest.raises(NotADirectoryError):
        inotify.add_watch(str(tmp_path / "link"), IN_CREATE | FOLDER_ONLY)


def test_a_removed_watch_ends_with_one_event_and_a_closed_instance_has_none(tmp_path: Path) -> None:
    with closing(Inotify()) as inotify:
        watch = inotify.add_watch(str(tmp_path), IN_CREATE)
        inotify.remove_watch(watch)
        inotify.remove_watch(watch)
        assert inotify.read(10) == [(watch, IN_IGNORED, "")]
        inotify.close()
        assert (inotify.fd, inotify.read(10)) == (-1, [])
