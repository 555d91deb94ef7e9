"""Decides whether a line continues the training that has its name, starts a new one with `--fresh`, or is refused."""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from node.base.ipc.errors import CommandError
from node.run.agent.agent_link import AgentLink
from node.run.command.redaction import command_line
from node.run.hosts.agreement import watch_name
from node.run.messages import say
from node.run.options import Options
from node.run.restoring.finished import has_stored_files
from node.run.restoring.resume import Resumption
from protocol.errors import Code
from protocol.holds import Cause
from protocol.runs.lines import Line
from protocol.streams.summary import shortened

_HOST_RANK = re.compile(r"(--(?:node|machine)[-_]rank[=\s\0]+)[0-9]+")  # of torchrun, DeepSpeed and Accelerate


def with_training(options: Options, agent: AgentLink, resumption: Resumption, has_finished: bool) -> Options:
    """Return the options with the attempt's `line`. Their `fresh` stays set only if this attempt starts over.

    The current snapshot says which line wrote it, so `--fresh` has acted exactly when its training has a snapshot.
    Raises CommandError if the name seems to belong to another training.
    """
    line = Line.of(options.command, os.getcwd(), options.fresh)
    snapshots = resumption.snapshots()
    if not snapshots:
        return replace(options, line=line, fresh=False)
    current = snapshots[0]
    stored = Line.parse(current["command"])
    matches = stored.command in ("", line.command)  # a plain watch stores none
    is_same_command = options.same_run or matches or _matches_on_other_host(options, resumption, line, stored)
    has_acted = stored.was_fresh and is_same_command
    if options.fresh and not has_acted:
        training = 1 + max(Line.parse(row["command"]).training for row in snapshots)
        return replace(options, line=replace(line, training=training))

    # Release 0.8.0 stored only the path of --dir.
    has_moved = stored.place != line.place if stored.place else current["path"] != shortened(str(options.folder))
    would_skip = has_finished and not options.again
    if not is_same_command and (has_moved or would_skip) and has_stored_files(options, agent, resumption):
        raise _refusal(options, agent, current, has_moved)
    if not options.launch.host and Path(current["path"]).parent.name != options.folder.parent.name:
        say(f"{options.name} was last written in {current['path']}; if that is another run, choose another --name")
    return replace(options, line=replace(line, training=stored.training, was_fresh=has_acted), fresh=False)


def require_same_command(options: Options, agent: AgentLink, resumption: Resumption) -> None:
    """Raise CommandError if a changed command would resume from the run's result, and end without any training."""
    with_training(options, agent, resumption, has_finished=True)


def is_finished_result(resumption: Resumption, protections: Sequence[Mapping[str, Any]]) -> bool:
    """Whether no attempt has saved a checkpoint since the run had finished, although its state is another by now."""
    rows = resumption.snapshots()
    with_last_save = {row["snapshot"] for row in rows if row["save"] == rows[0]["save"]}
    return any(each["cause"] == Cause.STARTED_AGAIN and each["snapshot"] in with_last_save for each in protections)


def _matches_on_other_host(options: Options, resumption: Resumption, line: Line, stored: Line) -> bool:
    """Whether a host other than a job's first has an unchanged command, although `stored` has the first host's.

    The hosts' commands may differ, at least in their ranks. Hosts that share a directory have no own snapshots.
    """
    if not options.launch.host:
        return False
    own = replace(resumption, name=watch_name(options.name, options.launch.host)).snapshots()
    if own and own[0]["command"].startswith(line.command):
        return True
    on_first_host = _HOST_RANK.sub(r"\g<1>0", "\0".join(options.command))
    return Line.of([on_first_host], "").command == stored.command


def _refusal(options: Options, agent: AgentLink, current: Mapping[str, Any], has_moved: bool) -> CommandError:
    name = options.name
    earlier = _last_command(name, agent) or f"{Line.parse(current['command']).words} …"
    commands = f"it ran `{earlier}`, and this line has `{command_line(options.command)}`"
    remedies = "add --fresh to start over, or --same-run if this is the same training"
    if has_moved:
        problem = f"{name} was written from another working directory, to {current['path']} on {current['node']}"
        return CommandError(f"{problem}: {commands}; choose another --name, {remedies}", code=Code.CONFLICT)
    problem = f"{name} has finished with another command"
    return CommandError(f"{problem}: {commands}; {remedies}; --again trains on from its result", code=Code.CONFLICT)


def _last_command(name: str, agent: AgentLink) -> str:
    """Return the redacted command of the last attempt, or "" if it was not kept or this user may not read it."""
    if agent.bucket is not None:
        return agent.bucket.command
    attempts = agent.ask("runs", name=name)[0]["attempts"]
    return attempts[-1]["command"] if attempts else ""
