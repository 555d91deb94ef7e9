"""Checks whether alerts would reach the user, and sends a test."""

import os
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
lazy import asyncio

from node.agent.alerts.settings import FILE_NAME, TO_VARIABLE, AlertSettingsError, load_settings
from node.base.host.atomic_files import open_to_others
from node.base.ipc.client import ask_within
from node.base.ipc.errors import CommandError, NoAgentError
from node.commands.workflows.doctor.checks import Finding
from node.commands.workflows.doctor.examination import ANSWER_SECONDS, Examination
lazy from node.agent.alerts.delivery import deliver
lazy from node.agent.alerts.payload import notice_of_test, payload_of

TEST = "run `spore doctor --test-alert`"


def check_alerts(found: Examination) -> Iterator[Finding]:
    path, listed = found.directory / FILE_NAME, _ask(found)
    with suppress(OSError):
        if open_to_others(path):
            yield Finding("warning", f"other users can read {path}, and a webhook's URL is a secret", "chmod it to 600")
    if listed is None:
        return
    if listed["why"]:
        yield Finding("problem", f"this node does not deliver alerts: {listed['why']}", f"then {TEST}")
    if found.status.get("ephemeral") and os.path.exists(path):
        yield Finding("warning", "this node is ephemeral, so it sends no alerts", f"move {path} to a persistent node")
    ready = [sender["node"] for sender in listed["senders"] if sender["state"] == "ready"]
    others = [f"{sender['node']} is {sender['state']}" for sender in listed["senders"] if sender["state"] != "ready"]
    if others:
        yield Finding("warning" if ready else "problem", f"of the senders, {', '.join(others)}", f"{TEST} there")
    elif len(ready) == 1 and any(not peer["ephemeral"] and peer["state"] == "alive" for peer in found.peers):
        remedy = f"copy its {FILE_NAME} to another persistent node"
        yield Finding("warning", f"only {ready[0]} sends alerts, so nobody takes over if it is down", remedy)
    elif ready:
        yield Finding("ok", f"alerts are sent by {', '.join(ready)}")
    elif found.identity and found.identity.facts.scope is None:  # a guest does not know the senders
        yield Finding("ok", f"no node sends alerts; to get them, write `to: URL` into {FILE_NAME} on persistent nodes")


def _ask(found: Examination) -> dict[str, Any] | None:
    """Return None if the agent does not answer."""
    if found.status:
        with suppress(CommandError, TimeoutError):
            return dict(ask_within(found.directory, ANSWER_SECONDS, "alerts"))
    return None


def send_test(directory: Path) -> Finding:
    """Have the agent send a test. Without an agent, or with the variable of `spore run --to`, send it from here."""
    try:
        why = _send_from_here(directory) if os.environ.get(TO_VARIABLE) else _send_from_agent(directory)
    except NoAgentError:
        why = _send_from_here(directory)
    if why:
        return Finding("problem", f"the test alert was not delivered: {why}", f"check {directory / FILE_NAME}")
    return Finding("ok", "the test alert was delivered")


def _send_from_agent(directory: Path) -> str:
    try:
        return str(ask_within(directory, 3 * ANSWER_SECONDS, "alert_test")["why"])
    except TimeoutError:
        return "the agent does not answer"


def _send_from_here(directory: Path) -> str:
    try:
        settings = load_settings(directory, os.environ)
    except AlertSettingsError as error:
        return str(error)
    if not settings.to:
        return f"there is no receiver; write `to: URL` into {FILE_NAME}"
    now = time.time()
    failure = asyncio.run(deliver(settings, payload_of(settings, notice_of_test(now), "", socket.gethostname(), now)))
    return failure.why if failure else ""
