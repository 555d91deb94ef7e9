"""Compares the saves that `spore run --rehearse` has measured with the user's own cluster."""

from contextlib import suppress
from typing import Any

from node.base.ipc.client import ask_within
from node.base.ipc.errors import CommandError
from node.run.options import Options
from node.run.rehearsal.findings import Findings

ANSWER_SECONDS = 10.0


def fit_in_cluster(options: Options, findings: Findings) -> dict[str, Any] | None:
    """Ask whether the user's own cluster can store saves of the measured size and frequency.

    Returns the agent's response, or None if nothing was saved, the run uses a bucket or no agent answers here. The
    rehearsal ran on temporary nodes, so its success says nothing about the real cluster's limits. The report warns of
    any shortage.
    """
    if options.to is not None or not findings.save_bytes:
        return None
    seconds = findings.save_interval_seconds or findings.first_save_seconds or 0.0
    saves = {"run": options.name, "save_bytes": findings.save_bytes, "interval_seconds": seconds}
    with suppress(CommandError, OSError):
        return dict(ask_within(options.data, ANSWER_SECONDS, "run_fit", **saves))
    return None
