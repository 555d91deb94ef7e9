"""The lifetime of an upload's objects."""

import gc
import weakref
from unittest.mock import Mock

from node.peers.content.uploader import Uploader


def test_a_finished_upload_is_freed_without_the_cycle_collector() -> None:
    uploader = Uploader(Mock(), lambda wanted: wanted, Mock(), Mock(), Mock(), Mock(), Mock())
    uploader._frames.end = lambda: None
    alive = weakref.ref(uploader)
    gc.disable()
    try:
        uploader.send([])
        del uploader
        assert alive() is None
    finally:
        gc.enable()
