"""Reads byte ranges of files, and lists one directory of an artifact or snapshot."""

from collections.abc import AsyncIterator
from functools import cached_property
from typing import TYPE_CHECKING, Any

from node.agent.agent import Agent
from node.base.ipc.routes import Selector, command

if TYPE_CHECKING:
    from node.agent.api.range_requests import RangeRequests
    from node.base.ipc.json_types.artifacts import ChildRow, RangeHeader


class RangesHandler:
    """Handles the requests `read` and `files`. Their code is imported at first use, because most agents get none."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent

    @cached_property
    def _requests(self) -> RangeRequests:
        from node.agent.api.range_requests import RangeRequests

        return RangeRequests(self._agent)

    @command  # Reads byte ranges without a local copy.
    async def read(
        self,
        name: Selector,  # the full name, which may continue with a path inside the artifact
        user: int,
        version: str = "",  # a digest prefix; none: the newest version
        # Lists of a path below `name` (empty for `name` itself), an offset and a length. A range that ends after its
        # file is an `invalid_request`.
        ranges: list[Any] | None = None,
    ) -> tuple[RangeHeader, AsyncIterator[bytes | memoryview]]:
        return await self._requests.read(name, version, ranges or [], user)

    @command  # Lists one directory of an artifact or a snapshot. The first row describes `name`.
    def files(
        self,
        name: Selector,  # as for `read`
        user: int,
        version: str = "",  # as for `read`
    ) -> AsyncIterator[RangeHeader | ChildRow]:
        return self._requests.files(name, version, user)
