"""Reports the optional features that this host lacks, and what each one costs."""

from pathlib import Path

from node.base.host.daemon_calls import start_call
from node.base.host.features import missing_features
from node.commands.workflows.doctor.checks import Finding
from node.commands.workflows.doctor.examination import ANSWER_SECONDS, Examination
from node.config.local_host import root_of
from protocol.names import OWN_FOLDER

LOCK_DOUBTS = {  # by the root's `LockScope`
    "one_host": "file locks on the root do not reach its other hosts",
    "unknown": "file locks on the root are untested until an agent on a second host shares it",
}


def check_locks(found: Examination) -> list[Finding]:
    """Report a shared root whose database replicas cannot be updated in place."""
    doubt = LOCK_DOUBTS.get(found.status.get("store", {}).get("locks"))
    if doubt is None:
        return []
    message = f"{doubt}, so each update copies a database replica, and an open connection gets no new rows"
    remedy = "connect for each read, and use each of your own databases on one host; or mount the volume with locks"
    return [Finding("warning", message, remedy)]


def check_features(found: Examination, volume: Path | None) -> list[Finding]:
    """Probe `volume`, or else the node's root. A thread does that, because a stalled mount blocks its callers."""
    if volume is None:
        if not (found.fleet and found.identity):
            return []
        volume = root_of(found.fleet.host(found.identity.node), found.directory) / OWN_FOLDER
    try:
        return start_call("probe", _probe, volume).result(ANSWER_SECONDS)
    except TimeoutError:
        return [Finding("warning", f"{volume} does not answer", "check its mount")]


def _probe(folder: Path) -> list[Finding]:
    try:
        missing = missing_features(folder)
    except OSError as error:  # the agent may be another user's, or may never have run
        return [Finding("ok", f"not probed, because {folder} cannot be written: {error.strerror}")]
    findings = [Finding("ok", f"without {each.name}, {each.fallback}; cost: {each.cost}") for each in missing]
    return findings or [Finding("ok", "no optional feature is missing")]
