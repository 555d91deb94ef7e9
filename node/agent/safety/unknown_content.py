"""Lists the root's content that the manifest does not know, until `spore adopt ROOT` has stored it as an artifact.

The artifact's name is derived from the content's path and stat, so the cluster's records say what was adopted, and
nothing is deleted.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from node.agent.safety.advice import name_for
from node.agent.verifier import root
from node.capture.watch.threads import in_thread
from protocol.fleet import FILE_KIND, WATCH_KIND
from protocol.names import folder_name
from storage.portable.walk import ignore_error, walk

if TYPE_CHECKING:
    from node.base.ipc.json_types.artifacts import UnknownContent
    from node.context.context import AgentContext

RECHECK_SECONDS = 0.5


async def unadopted(context: AgentContext) -> list[UnknownContent]:
    """Return the content that the manifest lacks twice in a row, and that spore is thus not about to record."""
    first = await in_thread(_unadopted, context)
    if not first:
        return []
    await asyncio.sleep(RECHECK_SECONDS)
    second = await in_thread(_unadopted, context)
    return [second[path] for path in sorted(first.keys() & second.keys())]


def _unadopted(context: AgentContext) -> dict[str, UnknownContent]:
    versions = context.manifest.thread_catalog.versions
    scope = context.core.ctx.scope
    may_write_files = scope is None or any(pattern.startswith(("*/", f"{FILE_KIND}/")) for pattern in scope.write)
    kind = FILE_KIND if may_write_files else WATCH_KIND
    found: dict[str, UnknownContent] = {}
    for path in root.unknown_content(context):
        full = context.store.root / path
        with suppress(FileNotFoundError):
            files = [full / below for below, entry in walk(full, ignore_error) if not entry.is_dir()]
            statuses = [file.lstat() for file in files or [full]]
            stats = sorted((status.st_size, status.st_mtime_ns, status.st_ino) for status in statuses)
            name = f"{kind}/{name_for(context, kind, path, str(stats))}"
            if not (versions(name) or versions(folder_name(name))):
                found[path] = {"path": path, "size": sum(status.st_size for status in statuses), "name": name}
    return found
