"""An agent's reaction to events that a healthy cluster never has."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from node.agent.lifecycle.preemption_response import PreemptionMonitor
from node.agent.maintenance import shared_root
from node.agent.preemption.notice import PreemptionNotice
from node.agent.safety.group import ask_members
from node.context.context import AgentContext
from node.replicas.directories.archive import SnapshotParts, UnreadableError
from node.streams import registry
from protocol import effects as f
from protocol import events as e
from protocol.errors import Code
from protocol.retention import deleting
from protocol.streams.trash import KEPT_MS
from storage.errors import StoreError
from tests.support.components.executors import executor_of
from tests.support.components.net import run, until
from tests.support.core.cores import NOW, Bench, only, record
from tests.support.core.histories import STREAM, Run
from tests.support.disks import blobstores


def agent_around(bench: Bench) -> Any:
    """Return a stand-in for an agent with a real core. It records the events that are posted."""

    async def ask(numbered: Any) -> f.Answer:
        return only(bench.done(numbered(1)), f.Answer)[0]

    agent = MagicMock(node=bench.node, core=bench.core, fleet=bench.fleet, env={}, ask=ask)
    agent.now_ms = lambda: bench.now_ms
    agent.ms_after = lambda seconds: AgentContext.ms_after(agent, seconds)
    agent.host = bench.fleet.host(bench.node)
    agent.routing = bench.fleet.routing_for(bench.node)
    agent.in_thread = asyncio.to_thread
    agent.spawn = asyncio.ensure_future
    return agent


async def posted(agent: Any) -> Any:
    await until(lambda: agent.post.called, "an event")
    return agent.post.call_args.args[0]


def test_a_withdrawn_notice_cancels_the_shutdown_and_a_warning_only_flushes() -> None:
    agent = agent_around(Bench().boot())
    monitor = PreemptionMonitor(agent, MagicMock(), MagicMock())  # it is not started, so it polls nothing
    monitor.signalled()
    assert agent.runs.preempted
    monitor.ending.noticed("signal", None)
    agent.post.assert_called_with(e.Notice(0, "the preemption notice from signal was withdrawn"))
    agent.loop.call_later.return_value.cancel.assert_called_once()
    monitor.ending.noticed("aws", PreemptionNotice(None, "a rebalance is recommended"))
    agent.post.assert_called_with(e.Flush(0, NOW + 60_000, leave=False))
    assert not agent.runs.preempted


def test_a_member_of_a_group_that_cannot_be_asked_is_not_safe() -> None:
    alpha = Bench().boot().connect("beta", "gamma", "delta")
    alpha.loses("beta")
    agent = agent_around(alpha)
    agent.address_of.return_value = ""
    verdicts = asyncio.run(ask_members(agent, ["beta", "gamma"], (), 0.0))
    assert [(each.safe, each.why.code) for each in verdicts.values()] == [(False, Code.PEER_UNREACHABLE)] * 2
    assert "`spore remove beta`" in verdicts["beta"].why


@pytest.mark.parametrize(("problem", "events"), [(StoreError("broken"), []), (ValueError("broken"), ["fault"])])
def test_a_publication_that_raises_is_answered(problem: Exception, events: list[str]) -> None:
    agent, made = agent_around(Bench()), record("npz/a", 1)
    agent.blobstore.publish.side_effect = problem

    async def body() -> None:
        executor_of(agent).perform(f.Publish(3, (f.Publication(made, "a"),)))
        assert await posted(agent) == e.Published(3, (), ((made, "broken"),))

    run(body)
    assert [call.args[0].event for call in agent.report.call_args_list] == events


@pytest.mark.parametrize("is_known", [False, True])
def test_a_root_peers_private_copy_is_listed_until_the_manifest_has_it(tmp_path: Path, is_known: bool) -> None:
    ours, theirs = (blobstores.Bench(tmp_path, node=node, shared=True) for node in ("alpha", "beta"))
    [(_, place)] = theirs.publish(theirs.arrive(blobstores.OLD), None).done
    alpha = Bench().has(places=[place] if is_known else [])
    agent = agent_around(alpha)
    agent.blobstore = ours.blobstore
    agent.manifest.thread_catalog = alpha.catalog

    async def body() -> None:
        shared_root.perform(agent, f.ListPrivate(("beta",)))
        listed = await posted(agent)
        assert [each.path for each in listed.places] == ([] if is_known else [place.path])

    run(body)


def test_a_deleted_run_is_retired_after_a_day_and_cannot_be_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "COLLECT_SECONDS", 0.0)
    history = Run()
    index = history.save(1, "beta")
    history.post(deleting.delete(history.view, STREAM, ()))
    history.wait(KEPT_MS)
    agent = agent_around(history.alpha)
    agent.manifest.queries.stream_stamps.side_effect = InterruptedError  # ends the first round
    with pytest.raises(InterruptedError):
        asyncio.run(registry.Streams(agent).collect_abandoned())
    history.wait()
    assert history.records() == 0
    assert [call.args[0].event for call in agent.report.call_args_list] == ["snapshot_retired"]
    with pytest.raises(UnreadableError) as refusal:
        SnapshotParts(agent, index)
    assert refusal.value.code is Code.UNAVAILABLE
