"""The manifest's writing connection is never used by two tasks."""

import asyncio
import threading
from pathlib import Path

from storage.manifest.row_writer import RowWriter


def test_a_caller_that_is_cancelled_twice_still_waits_for_its_work(tmp_path: Path) -> None:
    async def body() -> None:
        writer, release = RowWriter(tmp_path / "rows.db", 1), threading.Event()
        caller = asyncio.create_task(writer._in_thread(release.wait))
        for _ in range(3):
            await asyncio.sleep(0.01)
            caller.cancel()
        ended_early = caller.done()
        release.set()
        await asyncio.wait([caller])
        await writer.close()
        assert (ended_early, caller.cancelled()) == (False, True)

    asyncio.run(body())
