"""`spore transfer --limit` applies to downloads."""

import time

from tests.support.buckets import s3_store
from tests.support.transfers import Command, contents_of, fill


def test_all_streams_of_a_download_share_the_limit(tmp_path):
    files = {str(number): bytes([number]) * 100_000 for number in range(4)}
    with s3_store() as store:
        url = store.new_bucket()
        Command(store.env, fill(tmp_path / "source", files), url, "--json").report()
        words = (url, tmp_path / "copy", "--limit", "0.1", "--json")
        assert Command(store.env, *words, "--dry-run").report()["seconds"] == 4
        began = time.monotonic()
        Command(store.env, *words).report()
        assert time.monotonic() - began > 3  # a slow machine cannot break a lower bound
    assert contents_of(tmp_path / "copy") == files
