"""Creates the local directory that is backed up to a bucket, and the symlink through which jobs write to it."""

import os
from contextlib import suppress
from pathlib import Path

from node.copying.mirror.endpoint.access import Access
from node.copying.mirror.permissions import workspace_of
from protocol import shell
from protocol.errors import NO_REASON, Reason, code_of
from protocol.fleet import ExternalStorage, Routing
from storage.portable.attributes import set_mode


def prepare(storage: ExternalStorage, routing: Routing, directory: Path, root: Path) -> Reason:
    """Create a bucket's local directory and its symlink, replacing only an empty directory. Return any error."""
    folder = os.path.abspath(root / storage.folder)
    link = Access(workspace_of(routing, directory), {}).expand(storage.link).rstrip("/")
    try:
        if not os.path.isdir(folder):
            os.makedirs(folder)
            set_mode(folder, root.stat().st_mode & 0o7777)  # the same users may write here as in the root
        if storage.link and os.path.realpath(link) != os.path.realpath(folder):
            os.makedirs(os.path.dirname(link), exist_ok=True)
            with suppress(FileNotFoundError):
                os.rmdir(link)
            os.symlink(folder, link)
    except OSError as error:
        if not os.path.isdir(folder):
            return Reason(code_of(error), f"cannot create {folder}, the directory for {storage.url}: {error.strerror}")
        first = "move it away, then " * os.path.lexists(link)
        command = shell.command("ln", "-s", folder, link)
        text = f"output in {link} does not reach {storage.url} ({error.strerror}): {first}run `{command}`"
        return Reason(code_of(error), text)
    return NO_REASON
