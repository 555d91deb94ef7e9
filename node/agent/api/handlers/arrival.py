"""Lets a program wait until it can open a new version of a file in the root."""

import asyncio
import os
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from node.agent.agent import Agent
from node.agent.api.lookup import newest_matching, newest_of
from node.agent.delivery.on_disk import find
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.routes import Seconds, Selector, command
from protocol import shell
from protocol.errors import Code
from protocol.names import called
from protocol.values import Record

if TYPE_CHECKING:
    from node.agent.api import responses as r

POLL_SECONDS = 0.2  # while a known version is in transit; on a shared root, no commit announces its file
RECHECK_SECONDS = 10.0  # the newest match also depends on which nodes are up


@dataclass(frozen=True)
class ArrivalHandler:
    """Handles the request `arrival`. The caller names the version that it has, so a restart loses no arrival."""

    agent: Agent

    @command  # Waits until the root has a new version of the match that was saved last.
    async def arrival(
        self,
        glob: Selector,  # ranked as by `get --newest`
        after: str = "",  # the `version` of the previous answer
        timeout_seconds: Seconds = 0.0,  # the longest wait; 0: no limit
    ) -> r.Arrival:
        with suppress(TimeoutError), self.agent.delivery_monitor.changes_of(glob.rstrip("/")) as changed:
            async with asyncio.timeout(timeout_seconds or None):
                return await self._wait(glob, after, changed)
        raise ApiError(f"no new version of {glob} has arrived; `spore status` lists late files", code=Code.TIMEOUT)

    async def _wait(self, glob: str, after: str, changed: asyncio.Event) -> r.Arrival:
        while True:
            changed.clear()
            newest = await self._newest(glob)
            with suppress(TimeoutError):
                async with asyncio.timeout(RECHECK_SECONDS):
                    while newest and _version_of(newest) != after:
                        found = await self._in_root(newest)
                        if found and found["version"] != after:
                            return found
                        await asyncio.sleep(POLL_SECONDS)
                        if changed.is_set():
                            break
                    await changed.wait()

    async def _newest(self, glob: str) -> Record | None:
        try:
            return newest_of(self.agent, await newest_matching(self.agent, glob))
        except ApiError:
            return None

    async def _in_root(self, newest: Record) -> r.Arrival | None:
        """Return the version of this name that a program finds in the root now, if there is one."""
        agent = self.agent
        policy = agent.core.policy
        name = called(newest.name)
        if expected := agent.delivery_monitor.expected_of(name):
            path = agent.store.root / expected.path
            found = await asyncio.to_thread(find, agent.blobstore, expected)
            record = next((each for each in expected.versions if each.hlc == found.hlc), None)
        elif policy.was_written_here(newest):
            path = agent.store.root / policy.plain_path(newest)
            exists = await asyncio.to_thread(os.path.exists, path)
            record = newest if exists and not policy.replaces_file(newest) else None
        elif policy.wants(newest):
            return None  # the user has deleted this replica
        else:
            get = shell.command("spore", "get", name, "--here")
            raise ApiError(f"the hosts file does not deliver {name} to this node; `{get}` fetches it", EXIT_USAGE)
        if record is None:
            return None
        return {"name": name, "path": str(path.absolute()), "version": _version_of(record)}


def _version_of(record: Record) -> str:
    return f"{called(record.name)}@{record.digest.hex()}"
