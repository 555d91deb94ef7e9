"""The delivery check does not leave a name that is wanted again to its slow sweep."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from node.agent.delivery import monitor as monitor_module
from node.agent.delivery.monitor import DeliveryMonitor
from protocol import effects as f
from protocol import events as e
from protocol.fleet import Kind
from protocol.names import folder_name
from tests.support.core.cores import Bench, fleet, holding, only, place, record

NAME = "net/nets/a"


def next_checked(monitor: DeliveryMonitor, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the names that one poll checks."""
    checked = []

    async def check(names: list[str]) -> None:
        checked.extend(names)

    monkeypatch.setattr(monitor, "check", check)
    monkeypatch.setattr(monitor_module, "next_poll", Mock(side_effect=[asyncio.sleep(0), InterruptedError]))
    with pytest.raises(InterruptedError):
        asyncio.run(monitor._follow_changes())
    return checked


@pytest.mark.parametrize(("stored_name", "path"), [(NAME, "nets/a"), (folder_name(NAME), "nets/a/")])
def test_a_name_is_checked_when_its_clean_up_ends(stored_name: str, path: str, monkeypatch) -> None:
    version = record(stored_name, 5)
    fallback = replace(place(f"peers/net/{path}", 5), published=True)
    alpha = Bench(of=fleet(kinds=(Kind("net", strategy="broadcast"),)))
    alpha.has(version, holding("alpha", 5), holding("beta", 5), places=[fallback]).boot().connect("beta")
    monitor = DeliveryMonitor(Mock(node="alpha", core=alpha.core), Mock(), Mock())

    def declare(through: int) -> None:
        alpha.core.policy.cleanups.exist = True
        effects = alpha.done(alpha.core.policy.cleanups.declaration(stored_name, through))
        assert not only(effects, f.Publish)
        monitor.on_committed(commit.batch for commit in only(effects, f.Commit))

    declare(through=version.hlc)
    assert next_checked(monitor, monkeypatch) == []
    declare(through=0)
    assert next_checked(monitor, monkeypatch) == [NAME]
    (publish,) = only(alpha.done(e.ReviewPaths((stored_name,))), f.Publish)
    assert (publish.items[0].path, publish.items[0].returns) == (path, True)
