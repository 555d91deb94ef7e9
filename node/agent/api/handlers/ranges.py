"""Reads byte ranges of files, and lists one directory of an artifact or snapshot."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import cached_property
from typing import TYPE_CHECKING, Any

from node.agent.agent import Agent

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

    async def read(
        self, name: str, version: str, ranges: list[Any] | None, user: int
    ) -> tuple[RangeHeader, AsyncIterator[bytes | memoryview]]:
        return await self._requests.read(name, version, ranges or [], user)

    def files(self, name: str, version: str, user: int) -> AsyncIterator[RangeHeader | ChildRow]:
        return self._requests.files(name, version, user)
