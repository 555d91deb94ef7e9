"""The status does not attribute spore's own disk usage to other programs."""

import asyncio
from unittest.mock import AsyncMock, Mock

from node.agent.api.handlers.status import StatusHandler


def test_the_trash_and_the_plain_files_of_databases_are_not_other_files():
    agent = Mock()
    agent.delivery_monitor.without_space.return_value = 0
    agent.manifest.queries.held = AsyncMock(return_value=(1, 100))
    agent.live.replicas.files.notes = {"game/a.db": Mock(size=90)}
    space = Mock(used_percent=10, cap_percent=70, used_bytes=1000, held_bytes=100, trash_bytes=600)

    facts = asyncio.run(StatusHandler._disk_facts(Mock(agent=agent), space))
    assert (facts["other_bytes"], facts["plain_bytes"], facts["trash_bytes"]) == (210, 90, 600)
