"""Finds the multi-host saves that a request about a run's history means."""

from node.agent.api.permissions import require_access
from protocol.retention import save_rollback
from protocol.shares.saves import Save
from protocol.streams.summary import short_name, stream_of
from protocol.streams.view import StreamView


def meant_saves(view: StreamView, name: str, save_id: str, user: int) -> list[Save]:
    """Return the saves of the checkpoint with an id, or else of the current one. Raises ApiError.

    Returns nothing if the id is a snapshot's, or the run's current checkpoint is no save.
    """
    run = stream_of(name)
    if not save_id and (current := save_rollback.current_save(view, run)) is not None:
        save_id = current.id
    saves = save_rollback.saves_with_id(view, run, save_id)
    is_allowed = all(save.allows(user) for save in saves)
    require_access(is_allowed, short_name(name), "change its history")
    return saves
