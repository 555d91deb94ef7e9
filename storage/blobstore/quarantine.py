"""Files whose bytes the disk has changed: where they lay they would pass for a user's new version."""

from __future__ import annotations

import time
from contextlib import suppress

from protocol.names import OWN_FOLDER
from protocol.values import Place
from storage.blobstore.locations import Places
from storage.blobstore.safe_paths import checked_parts, entry_status, is_truncated, same_file, stamp_of, walk
from storage.blobstore.store import Store
from storage.errors import StoreError, sentences
from storage.files import FileLayer


def set_aside(files: FileLayer, store: Store, places: Places, place: Place) -> str:
    """Move a damaged file to `.spore/quarantine/`, durably; what became of it, in a sentence. "": it is gone, or its
    user's by now."""
    aside = store.own / "quarantine"
    why = f"{place.path} is damaged: its bytes are not those of its digest"
    *folders, name = checked_parts(place.path)
    try:
        with sentences(f"set the damaged {place.path} aside"):
            with suppress(FileExistsError):
                files.mkdir(aside)
            folder = walk(files, store.root, folders)
            status = entry_status(files, folder.path / name)
            if status is None or not (same_file(place, stamp_of(status)) or is_truncated(place, stamp_of(status))):
                return ""
            places.taking_away(place.path)
            files.rename(folder.path / name, aside / f"{place.digest.hex()}-{time.time_ns()}")
            files.fsync_dir(aside)
            files.fsync_dir(folder.path)
    except (StoreError, FileNotFoundError) as error:
        return f"{why}, and stays there: {error}"
    return f"{why}; it was moved to {OWN_FOLDER}/quarantine"
