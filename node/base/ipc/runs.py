"""The names and states of runs, which `spore run` and the agent share."""

import re

from node.base.ipc.errors import EXIT_USAGE, ApiError
from protocol.errors import Code
from protocol.run_states import DIRECTORY, FAILED, FINISHED, INTERRUPTED, PREEMPTED, RUNNING, SEAT, STOPPED, UNSAFE

__all__ = ["DIRECTORY", "FAILED", "FINISHED", "INTERRUPTED", "PREEMPTED", "RUNNING", "SEAT", "STOPPED", "UNSAFE"]

END_STATES = (FINISHED, FAILED, PREEMPTED, STOPPED, UNSAFE)
OUTSIDE = f"{DIRECTORY}outside@"  # likewise before an attempt's token, for its saves outside the run's directories
NOTE_BYTES_MAX = 1_800  # the metadata of a record has 2,048
READ, UNREAD, UNOBSERVED = "read", "unread", "unobserved"  # the states in `run_read`
DOUBTFUL = "doubtful"  # also one of them: no read was seen, although automatic resume has passed a checkpoint
STARTED_OVER = "started_over"  # and this one: the command had to resume, and its files are no longer stored
RESTARTED = "restarted"  # and this one: the agent may have missed a read, so ask again with `opened`
READ_FILES_MAX = 256  # in `run_expect`, whose line has at most 64 KiB
WITNESSED_FILES_MAX = 2_000  # the agent's registry lists them, so that it can observe a command after a restart


def require_run_name(name: str) -> str:
    """Return a run's name if it is valid. Raises ApiError."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.=+-]{0,99}", name):
        message = f"{name[:120]!r} is not a valid run name; use up to 100 letters, digits and _.=+-, as in run7"
        raise ApiError(message, EXIT_USAGE, code=Code.INVALID_NAME)
    return name


def require_lease_name(name: str) -> str:
    """Return the name of a run, or of a host's seat in it, if it is valid. Raises ApiError."""
    run, _, seat = name.partition(SEAT)
    require_run_name(run if re.fullmatch(r"[0-9a-f]{1,16}", seat) else name)
    return name


def resumed_after_edits(files: str) -> str:
    """Word the notice of `spore run` and `spore runs` about a model that two versions of the code have trained."""
    return f"resumed a checkpoint from before the edits to {files}; to start over, add --fresh"
