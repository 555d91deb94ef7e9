"""Retires multi-host saves, and logs each retirement with its rule."""

from node.context.context import AgentContext
from node.streams import retiring
from node.streams.writer import ask_all
from protocol.effects import Report
from protocol.retention import save_retention
from protocol.retention.save_retention import Pruning


async def prune_saves(context: AgentContext, folder: str) -> None:
    """Apply the retention policy to a directory of names. Raises StreamError."""
    await _apply(context, folder, save_retention.plan(context.core.streams, folder))


async def make_space(context: AgentContext, folder: str) -> bool:
    """Retire an old save if a new one finds no space. Returns whether all must stay instead. Raises StreamError."""
    pruning = save_retention.plan_for_space(context.core.streams, context.core.rotation, folder)
    await _apply(context, folder, pruning)
    return pruning.is_blocked


async def _apply(context: AgentContext, folder: str, pruning: Pruning) -> None:
    await retiring.decide(context, folder, pruning.decisions)
    await ask_all(context, pruning.retirements())
    for save, why in pruning.retired:
        context.report(Report("info", "snapshot_retired", f"retired save {save.id} of {save.name}: {why}"))
