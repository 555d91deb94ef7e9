"""What `spore` alone says: whether all is well on this node, and else where to look."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from node.cli.cmd.ls import amount
from node.ipc.client import Client
from node.ipc.errors import CommandError
from node.render.text import Fields, counted, in_bytes, plain

ANSWER_SECONDS = 2.0  # whoever types `spore` may only want its help
LINES_MAX = 8  # with the help below it they fill a screen of 24
NAMED_MAX = 3  # nodes in a line
CHANGED = "it has changed since"  # its last snapshot: so has every database that is being written, most of the time


def verdict(directory: Path) -> list[str]:
    """Lines for people. Nothing that an agent does or leaves undone keeps them back."""
    try:
        with Client(directory, ANSWER_SECONDS) as client:
            facts = client.ask("status")
            peers = client.ask("peers") if facts["members"]["down"] + facts["members"]["suspect"] else []
    except TimeoutError:
        return [f"the agent at {directory} does not answer: it is busy or hangs; `spore status` waits for it"]
    except CommandError as error:
        return [plain(error.message)]
    except (OSError, ValueError) as error:
        return [plain(f"the agent at {directory} cannot be asked: {error}")]
    return [plain(line) for line in judged(facts, peers)]


def judged(facts: Fields, peers: Sequence[Fields] = ()) -> list[str]:
    """Of the answers to `status` and, where a node is away, to `peers`; those of an older agent too."""
    who = f"{facts['node']} of {facts['cluster']}"
    troubles = [*_dangers(facts), *_missed(facts, peers), *_faults(facts)]
    if troubles:
        more = [f"and {len(troubles) - LINES_MAX} more: see `spore status`"] * (len(troubles) > LINES_MAX)
        return [f"not all is well on {who}:", *(f"  {line}" for line in [*troubles[:LINES_MAX], *more])]
    changed = len(facts.get("databases", {}))
    return [
        f"all is well on {who}: {counted(facts['members']['alive'], 'node')} up, nothing here is at risk",
        *[f"  new rows of {counted(changed, 'database')} go with the next snapshot"] * bool(changed),
    ]


def _dangers(facts: Fields) -> Iterator[str]:
    """What would be lost, or has too few copies."""
    for coming in facts.get("notices", {}).get("coming", ()):
        yield f"this machine is about to end: {coming['why']}"
    if facts["at_risk"]["artifacts"]:
        yield f"at risk: {amount(facts['at_risk'])}; `spore risk` says why"
    if (left := facts.get("unprotected", {})).get("files"):
        yield f"not protected: {counted(left['files'], 'file')}, {in_bytes(left['bytes'])}; `spore risk` says why"
    elif not left.get("complete", True):
        yield "not all of the root has been looked at; `spore safe` looks, and says more"
    if failing := sum(not why.startswith(CHANGED) for why in facts.get("databases", {}).values()):
        yield f"no snapshot of {counted(failing, 'database')}; `spore risk` says why"
    if waiting := facts.get("repair", {}).get("waiting"):
        yield f"too few copies of {counted(waiting, 'artifact')}; see `spore risk --cluster`"
    for place in facts.get("external", ()):
        if place["last"] and (place["last"]["state"] == "failed" or place["last"]["left"]):
            yield f"the copy to {place.get('url') or place['host']} is not complete; see `spore status`"


def _missed(facts: Fields, peers: Sequence[Fields]) -> Iterator[str]:
    """That a machine is gone which may vanish is no trouble: what it cost in copies is one."""
    if away := [p["node"] for p in peers if p["state"] not in ("alive", "removed") and not p.get("ephemeral")]:
        who = ", ".join(away) if len(away) <= NAMED_MAX else counted(len(away), "node")
        yield f"no answer from {who}; see `spore peers`"
    elif facts["members"]["alive"] < 2:
        yield "there is no other node to hold copies; `spore token` lets one in"


def _faults(facts: Fields) -> Iterator[str]:
    """What keeps this node from doing its part."""
    disk = facts["disk"]
    if facts.get("shut_out"):
        yield f"shut out: {facts['shut_out']}"
    if not facts.get("healthy", True) or disk.get("trouble"):
        yield "the disk fails; see `spore status`"
    elif facts.get("draining"):
        yield "drained: it takes no copies until `spore drain --undo`"
    elif not (disk["accepting"] or facts.get("excluded")):
        yield f"the disk is too full for copies ({disk['used_percent']:g}% used); see `spore status`"
    if facts.get("wal", {}).get("waits_seconds"):
        yield "the log is full, and new files wait; `spore risk` says why"
    if facts.get("not_applied"):
        yield "some settings of the hosts file are not in effect; see `spore status`"
    if facts.get("not_running"):
        yield f"stopped unexpectedly: {', '.join(facts['not_running'])}; restart the agent"
    if facts.get("store", {}).get("contradictions"):
        yield "the hosts file is wrong about this root; see `spore status`"
    if blind := facts.get("notices", {}).get("blind"):
        yield f"notices of {', '.join(blind)} cannot be read; see `spore status`"
