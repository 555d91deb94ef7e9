"""Runs spore as on a busy disk, where the sync of each of a user's files begins late."""

import time

from node.capture.root.source_sync import SourceSync
from node.cli import main

DELAY_SECONDS = 0.1

if __name__ == "__main__":
    sync_file = SourceSync._sync_file

    def sync_file_late(self: SourceSync, folder_fd: int, name: str) -> None:
        time.sleep(DELAY_SECONDS)
        sync_file(self, folder_fd, name)

    SourceSync._sync_file = sync_file_late
    main()
