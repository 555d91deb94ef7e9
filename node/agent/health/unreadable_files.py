"""Lists the files that this agent should protect and cannot read, for `status`, the metrics and the alerts."""

from pathlib import Path
from typing import TYPE_CHECKING

from node.base.host.accounts import permission_denied
from protocol.errors import Reason

if TYPE_CHECKING:
    from node.capture.watch.service import Watches
    from node.context.context import AgentContext


class UnreadableFiles:
    """Combines the findings of the root's watcher and of the watched directories."""

    def __init__(self, context: AgentContext, watches: Watches) -> None:
        self._context = context
        self._watches = watches

    async def current(self) -> dict[str, Reason]:
        """Return the reason for each absolute path. In the root, one file stands for all in its directory."""
        found = {}
        for watch in self._watches.active.values():
            for path, why in watch.unreadable.items():
                found[str(Path(watch.registration.path, path))] = why
        if (watcher := self._context.ingestor.watcher) is not None:
            for path in await watcher.unprotected.unreadable():
                found[str(self._context.store.root / path)] = permission_denied()
        return found
