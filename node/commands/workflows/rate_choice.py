"""The `--limit` of `spore init`, `invite` and `join`, and the sentence in which they show the limit in force."""

import os
from dataclasses import replace
from pathlib import Path

from node.base.host.cloud_detection import detect
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows import HOSTS_FILE
from node.commands.workflows.errors import read_limit
from node.config import inspect_file
from node.config.local_host import replace_host
from protocol import shell
from protocol.fleet import BANDWIDTH_VARIABLE, MEGABYTE, PROVIDER_BANDWIDTH, Fleet


def limit_setting(option: str | None) -> str:
    """Return `--limit` as a value of `bandwidth_limit`, or "" if it is not given. Raises CommandError."""
    return "" if option is None else _setting(read_limit(option))


def limit_here(place: Path, node: str, asked: str) -> str:
    """Say how fast this machine's agent will upload, why, and how to change that. `asked` is from `limit_setting`."""
    fleet = inspect_file(place / HOSTS_FILE).fleet
    if fleet is None:
        return "its upload limit is unknown, because its hosts file has errors; `spore check` lists them"
    host = fleet.host(node)
    host = replace(host, provider=host.provider or detect(os.environ).provider or None)
    try:
        rate = replace_host(fleet, host).egress_bytes_per_second(node, os.environ)
    except ValueError:
        return f"its upload limit is unknown, because {BANDWIDTH_VARIABLE} is not a number of MB/s or none"
    said = f"its uploads are {_limited(rate)}"
    if os.environ.get(BANDWIDTH_VARIABLE, "").strip():
        return f"{said} by {BANDWIDTH_VARIABLE}"
    if asked == _setting(rate):
        return said
    by_provider = not host.bandwidth_limit and host.provider in PROVIDER_BANDWIDTH
    said += f", the default for {host.provider}" if by_provider else ""
    if not host.listed:
        return f"{said}; {BANDWIDTH_VARIABLE} in its agent's environment changes that"
    key = f"hosts.{node}.bandwidth_limit" if by_provider or host.bandwidth_limit else "bandwidth_limit"
    configure = shell.command("spore", "config", "set", key, "RATE")
    return f"{said}; `{configure}` changes that"


def check_invited(place: Path, node: str, asked: str) -> None:
    """Refuse a limit for a node that is listed already, because a join changes no entry. Raises CommandError."""
    fleet = _fleet_at(place)
    if asked and fleet is not None and node in fleet.hosts:
        configure = shell.command("spore", "config", "set", f"hosts.{node}.bandwidth_limit", asked)
        remedy = f"omit --limit, and run `{configure}`"
        raise CommandError(f"{node} is already in the hosts file: {remedy}", EXIT_USAGE)


def limit_there(place: Path, node: str, asked: str) -> str:
    """Say how fast an invited machine will upload, or return "" if the hosts file cannot be read here."""
    if asked:
        return f"its uploads will be {_limited(read_limit(asked), 'unlimited')}"
    fleet = _fleet_at(place)
    if fleet is None:
        return ""
    host = fleet.host(node or "invited")
    said = f"its uploads will be {_limited(fleet.egress_bytes_per_second(host.name), 'unlimited')}"
    said += "" if host.bandwidth_limit or host.provider else ", unless its provider has a default"
    return said if host.listed else f"{said}; `spore invite --limit RATE` sets another limit"


def _fleet_at(place: Path) -> Fleet | None:
    return inspect_file(place / HOSTS_FILE).fleet if os.access(place / HOSTS_FILE, os.R_OK) else None


def _setting(bytes_per_second: int | None) -> str:
    return (
        "none" if bytes_per_second is None else f"{bytes_per_second / MEGABYTE:.6f}".rstrip("0").rstrip(".") + " MB/s"
    )


def _limited(bytes_per_second: int | None, otherwise: str = "not limited") -> str:
    return otherwise if bytes_per_second is None else f"limited to {_setting(bytes_per_second)}"
