"""The result of an attempt whose command has started over is the snapshot that it began with."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.agent.runs.leases import RunLeases, Tenure
from protocol.errors import NO_REASON
from tests.support.core.cores import record


@pytest.fixture
def written(monkeypatch) -> MagicMock:
    """Records the writes of leases. The last argument of each is the result."""
    written = MagicMock()
    monkeypatch.setattr("protocol.streams.lease_record.written", written)
    monkeypatch.setattr("protocol.streams.order.result_for", lambda view, name, index, term: index)
    monkeypatch.setattr("protocol.leases.tenure.is_claimed", lambda *_: False)
    monkeypatch.setattr("node.context.procedures.execute", AsyncMock(return_value=NO_REASON))
    monkeypatch.setattr("node.context.procedures.declare", AsyncMock())
    return written


def leases_with(state: str) -> RunLeases:
    lease = record("spore/runs/watch/run", 0, "alpha", meta=(("state", state), ("token", "t")))
    context = MagicMock(node="alpha")
    context.core.ctx.current.return_value = lease
    return RunLeases(context)


@pytest.mark.parametrize(("is_reverted", "results"), [(False, ["final"]), (True, ["start", None])])
def test_a_flush_that_ends_after_the_stop_sets_no_result(written, is_reverted: bool, results: list) -> None:
    leases = leases_with("running")
    leases.tenures["run"] = Tenure("t", 1)

    async def attempt() -> None:
        if is_reverted:
            await leases.revert("run", "run", "start")
        await leases.conclude("run", "final")
        await leases.end("run", "t", "failed", 1)

    asyncio.run(attempt())
    assert [call.args[-1] for call in written.call_args_list] == results  # None keeps the lease's last result


@pytest.mark.parametrize(("state", "is_reverted"), [("running", True), ("interrupted", True), ("finished", False)])
def test_a_restarted_agent_reverts_an_attempt_that_has_not_renewed_its_lease(written, state, is_reverted) -> None:
    asyncio.run(leases_with(state).revert("run", "run", "start"))
    assert ("start" in [call.args[-1] for call in written.call_args_list]) is is_reverted
