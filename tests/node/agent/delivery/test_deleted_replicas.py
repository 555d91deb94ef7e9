"""The search for deleted replicas rests in proportion to its usual duration."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.delivery import deleted_replicas


class Ended(Exception):
    """Raised to end the task."""


def test_one_stalled_search_causes_no_long_rest(monkeypatch):
    durations = [10.0, 0.5, 100.0, 0.5, 100.0, 100.0]
    context = Mock(manifest=AsyncMock())
    context.manifest.queries.places.return_value = []
    clock = Mock(side_effect=[time for seconds in durations for time in (0.0, seconds)])
    monkeypatch.setattr(deleted_replicas, "time", Mock(monotonic=clock))
    monkeypatch.setattr(deleted_replicas, "next_poll", AsyncMock(side_effect=[None] * len(durations) + [Ended]))
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())
    with pytest.raises(Ended):
        asyncio.run(deleted_replicas.find_deleted(context, AsyncMock(trees=Mock(notes={}))))
    assert [call.args[0] for call in sleep.call_args_list] == [0, 10, 10, 10, 10, 600]
