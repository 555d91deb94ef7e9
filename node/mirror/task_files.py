"""Builds mirror plans from other tools' files: a SkyPilot task, and the rsync settings of OSMO.

SkyPilot: docs/source/examples/syncing-code-artifacts.rst, and "Task YAML" and "Environment Variables" in its manual.
OSMO: the page "Rsync Configuration" in its manual.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from node.config import foreign_documents
from node.mirror.endpoint.channel import reason
from node.mirror.errors import MirrorError
from node.mirror.plans import Plan, source_path
from node.objectstore.locations import is_url, read_location
from protocol.errors import Code, SporeError

COPY, MODES = "COPY", ("MOUNT", "MOUNT_CACHED", "COPY")
SCHEME_OF_STORE = {"s3": "s3", "gcs": "gs", "azure": "az"}

SKY_WORKDIR = "~/sky_workdir"
OSMO_WORKSPACE = re.compile(r"(?<=:)/osmo/run/workspace(?=/|$)")
OSMO_LIMITS = ("client_upload_rate_limit", "write_bandwidth_limit")
OSMO_TIMES = {"daemon_debounce_delay": "debounce_seconds", "daemon_reconcile_interval": "reconcile_seconds"}


def documents(file: Path) -> list[dict[str, Any]]:
    """Return the documents of a YAML or JSON file. Raises MirrorError."""
    try:
        return [section(each, str(file)) for each in foreign_documents(file)]
    except (OSError, ValueError) as error:
        raise MirrorError(f"{file} cannot be read: {reason(error)}") from None


def section(content: object, where: str, lower: bool = True) -> dict[str, Any]:
    if not isinstance(content, dict | None):
        raise MirrorError(f"{where}: expected `key: value` lines")
    return {str(key).strip().lower() if lower else str(key): value for key, value in (content or {}).items()}


def number(settings: dict[str, Any], key: str, file: Path, default: float = 0) -> float:
    text = str(default if settings.get(key) is None else settings[key]).strip()
    if not re.fullmatch(r"\d{1,12}(\.\d+)?", text):
        raise MirrorError(f"{file}: {key} must be a plain number, not {text[:40]!r}")
    return float(text)


def flag(settings: dict[str, Any], key: str, file: Path) -> bool:
    """Read a boolean setting that defaults to true."""
    text = str(settings.get(key, True)).strip().lower()
    if text not in ("true", "yes", "on", "1", "false", "no", "off", "0"):
        raise MirrorError(f"{file}: {key} must be true or false, not {text[:40]!r}")
    return text in ("true", "yes", "on", "1")


def sky_pairs(
    file: Path, hosts: Sequence[str], from_bucket: Callable[[BucketMount, str], str | None]
) -> tuple[dict[str, list[str]], list[str]]:
    """Map a SkyPilot task's sources to destinations, and explain skipped mounts. `from_bucket` downloads a bucket."""
    mounts = _mounts(file)
    if not mounts:
        raise MirrorError(f"{file} has no `workdir` and no `file_mounts`")
    pairs: dict[str, list[str]] = {}
    left = []
    for there, here in mounts.items():
        place = there if there.startswith(("/", "~")) else f"{SKY_WORKDIR}/{there}"
        try:
            if here is None:
                raise UnsupportedMountError("its source is neither a local path nor a bucket on S3, GCS or Azure")
            path = here if isinstance(here, str) else from_bucket(here, place)
        except UnsupportedMountError as error:
            left.append(f"{there} is skipped: {error}")
            continue
        if path is not None:
            source = source_path(path).rstrip("/")
            pairs.setdefault(source + "/" * os.path.isdir(source), []).extend(f"{host}:{place}" for host in hosts)
    if left and len(left) == len(mounts):
        raise MirrorError(f"nothing in {file} can be mirrored; {left[0]}")
    return pairs, left


def _mounts(file: Path) -> dict[str, str | BucketMount | None]:
    mounts: dict[str, str | BucketMount | None] = {}
    for task in documents(file):
        workdir = task.get("workdir")
        stated = {SKY_WORKDIR: workdir if isinstance(workdir, str) else None} if workdir else {}
        for there, here in (stated | section(task.get("file_mounts"), f"{file}, file_mounts", lower=False)).items():
            source = read_mount(here, partial(_filled, task=task), f"{file}, {there}")
            if mounts.setdefault(_filled(there, task), source) != source:
                raise MirrorError(f"{file} has tasks with different sources for {there}; use one file per task")
    return mounts


def _filled(text: str, task: dict[str, Any]) -> str:
    """Replace `$NAME` and `${NAME}` with values from the task's `envs`."""
    envs = {name: value for name, value in section(task.get("envs"), "envs", False).items() if value is not None}
    return re.sub(r"\$(?:(\w+)|\{(\w+)\})", lambda found: str(envs.get(found[1] or found[2], found[0])), text.strip())


def with_osmo(plan: Plan, file: Path) -> tuple[Plan, list[str]]:
    """Apply NVIDIA OSMO's rsync settings to a mirror's configuration. Also return notes on where spore differs."""
    settings = next(iter(documents(file)), {})
    for key in ("plugins_config", "rsync"):
        settings = section(settings.get(key, settings), f"{file}, {key}")
    if not settings.keys() & {"enabled", "allowed_paths", *OSMO_LIMITS, *OSMO_TIMES}:
        raise MirrorError(f"{file} has none of OSMO's rsync settings, such as daemon_debounce_delay")
    if not flag(settings, "enabled", file):
        raise MirrorError(f"{file} says `enabled: false`; change that, or omit --osmo")
    stated: dict[str, Any] = {ours: number(settings, key, file) for key, ours in OSMO_TIMES.items() if key in settings}
    limit = min(filter(None, (int(number(settings, key, file)) for key in OSMO_LIMITS)), default=None)
    pairs = {source: [OSMO_WORKSPACE.sub("~", text, 1) for text in texts] for source, texts in plan.pairs.items()}
    notes = ["unlike OSMO, spore mirrors deletions, follows git's ignore rules, and syncs during constant edits"]
    if settings.get("allowed_paths"):
        notes.append("`allowed_paths` is a setting of the receiving nodes: copy it unchanged into the hosts file")
    return plan._replace(pairs=pairs, bytes_per_second=limit, **stated), notes


class UnsupportedMountError(SporeError):
    """spore cannot mirror an entry of a SkyPilot task's `file_mounts`. The message suggests a remedy."""

    code = Code.INVALID_CONFIG


class BucketMount(NamedTuple):
    """A bucket in SkyPilot's `file_mounts`. `exists` is false for an output bucket, whose `url` may lack a scheme."""

    url: str
    mode: str = COPY
    exists: bool = True


def read_mount(mount: object, filled: Callable[[str], str], where: str) -> str | BucketMount | None:
    """Parse a mount into a local path or a bucket, or None for a volume or an unknown store. Raises MirrorError."""
    entry = mount if isinstance(mount, dict) else {"source": mount, "mode": COPY}
    source, name, store, mode = (filled(str(entry.get(key) or "")) for key in ("source", "name", "store", "mode"))
    if isinstance(entry.get("source"), list) or (store and store.lower() not in SCHEME_OF_STORE):
        return None
    if mode and mode.upper() not in MODES:
        raise MirrorError(f"{where}: the mode is one of {', '.join(MODES)}, not {mode[:40]!r}")
    if is_url(source):
        with suppress(ValueError):
            return BucketMount(str(read_location(source)), mode.upper() or MODES[0])
        return None
    if name and not source:
        return BucketMount(f"{SCHEME_OF_STORE.get(store.lower(), '')}://{name}", MODES[0], exists=False)
    return source or None
