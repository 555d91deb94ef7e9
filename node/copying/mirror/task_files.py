"""Builds mirror plans from other tools' files: a SkyPilot task, and the rsync settings of OSMO.

SkyPilot: docs/source/examples/syncing-code-artifacts.rst, and "Task YAML" and "Environment Variables" in its manual.
Also "Volumes" there, `_parse_env_var` of its CLI, and sky/data/storage.py for lists of sources.
OSMO: the page "Rsync Configuration" in its manual.
"""

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from node.config import foreign_documents
from node.copying.mirror.endpoint.channel import reason
from node.copying.mirror.errors import MirrorError
from node.copying.mirror.plans import Plan, local_path, source_path
from node.objectstore.locations import DIRECTORY_BUCKETS, is_url, read_location
from protocol import shell
from protocol.errors import Code, SporeError

COPY, MODES = "COPY", ("MOUNT", "MOUNT_CACHED", "COPY")
SCHEME_OF_STORE = {"s3": "s3", "gcs": "gs", "azure": "az"}

SKY_WORKDIR = "~/sky_workdir"
_VARIABLE = re.compile(r"\$(\{)?(?P<name>\w+)(?(1)\})")  # $NAME or ${NAME}
OSMO_WORKSPACE = re.compile(r"(?<=:)/osmo/run/workspace(?=/|$)")
OSMO_LIMITS = ("client_upload_rate_limit", "write_bandwidth_limit")
OSMO_TIMES = {"daemon_debounce_delay": "debounce_seconds", "daemon_reconcile_interval": "reconcile_seconds"}


def documents(file: Path) -> list[dict[str, Any]]:
    """Return the documents of a YAML or JSON file. Raises MirrorError."""
    try:
        return [section(each, str(file)) for each in foreign_documents(file)]
    except (OSError, ValueError) as error:
        raise MirrorError(f"{file} cannot be read: {reason(error)}") from None


def first_document(file: Path) -> dict[str, Any]:
    found = documents(file)
    return found[0] if found else {}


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


def read_envs(words: Sequence[str]) -> dict[str, str]:
    """Parse the values of `--env`: NAME=VALUE, or NAME for the value in this process's environment."""
    envs = {}
    for name, equals, value in (word.partition("=") for word in words):
        if not re.fullmatch(r"[A-Za-z_]\w*", name):
            raise MirrorError(f"--env takes NAME=VALUE or NAME, and {name[:40]!r} is not a name")
        if not equals and name not in os.environ:
            raise MirrorError(f"{name} is not set here; pass {shell.command('--env', name + '=VALUE')}")
        envs[name] = value if equals else os.environ[name]
    return envs


def sky_pairs(
    file: Path,
    hosts: Sequence[str],
    from_bucket: Callable[[BucketMount, str], str | None],
    envs: Mapping[str, str] | None = None,
    note: Callable[[str], None] = lambda _: None,
) -> tuple[dict[str, list[str]], list[str]]:
    """Map a SkyPilot task's sources to destinations, and explain skipped mounts.

    `from_bucket` returns the path of a downloaded bucket, or the URL of one to mount.
    """
    mounts = _mounts(file, envs or {})
    if not mounts:
        raise MirrorError(f"{file} has no `workdir` and no `file_mounts`")
    pairs: dict[str, list[str]] = {}
    left = []
    for there, mount in mounts.items():
        place = there if there.startswith(("/", "~")) else f"{SKY_WORKDIR}/{there}"
        try:
            copies = _copies(mount, place, from_bucket, note)
        except UnsupportedMountError as error:
            left.append(f"{there} is skipped: {error}")
            continue
        for target, path in copies.items():
            source = (path if is_url(path) else source_path(path)).rstrip("/")
            pairs.setdefault(source + "/" * os.path.isdir(source), []).extend(f"{host}:{target}" for host in hosts)
    if left and len(left) == len(mounts):
        raise MirrorError(f"nothing in {file} can be mirrored; {'; '.join(left)}")
    return pairs, left


def _copies(
    mount: Mount, place: str, from_bucket: Callable[[BucketMount, str], str | None], note: Callable[[str], None]
) -> dict[str, str]:
    """Return a mount's local sources by destination. Raises UnsupportedMountError."""
    if mount.problem:
        raise UnsupportedMountError(mount.problem)
    copies = {os.path.join(place, name) if name else place: path for name, path in mount.sources}
    if mount.bucket is None:
        return copies
    try:
        fetched = from_bucket(mount.bucket._replace(sources=mount.sources), place)
    except UnsupportedMountError as error:
        if not copies:
            raise
        note(f"{place} is a copy, not a mount, so what jobs write there is not protected; {error}")
        return copies
    return {} if fetched is None else {place: fetched}


def _mounts(file: Path, overrides: Mapping[str, str]) -> dict[str, Mount]:
    mounts: dict[str, Mount] = {}
    for task in documents(file):
        secrets = task.get("secrets")
        envs = section(task.get("envs"), f"{file}, envs", lower=False)
        envs |= (secrets if isinstance(secrets, dict) else {}) | dict(overrides)
        for there, mount in _stated_mounts(task, envs, file):
            if mounts.setdefault(there, mount) != mount:
                raise MirrorError(f"{file} has tasks with different sources for {there}; use one file per task")
    return mounts


def _stated_mounts(task: dict[str, Any], envs: dict[str, Any], file: Path) -> Iterator[tuple[str, Mount]]:
    workdir = task.get("workdir")
    if isinstance(workdir, dict):
        yield SKY_WORKDIR, Mount(problem="it is a git repository; clone it, and set `workdir` to the clone")
    stated = {SKY_WORKDIR: workdir} if workdir and not isinstance(workdir, dict) else {}
    for there, here in (stated | section(task.get("file_mounts"), f"{file}, file_mounts", lower=False)).items():
        try:
            yield _filled(there, envs), _read_mount(here, envs, f"{file}, {there}")
        except UnsupportedMountError as error:
            yield there, Mount(problem=str(error))
    for there in section(task.get("volumes"), f"{file}, volumes", lower=False):
        path = _VARIABLE.sub(lambda found: str(envs.get(found["name"]) or found[0]), there)
        watch = shell.command("spore", "watch", path)
        remedy = f"run `{watch}` on the nodes to replicate it"
        yield path, Mount(problem=f"it is a volume, so what jobs write there is not protected; {remedy}")


def _filled(text: str, envs: dict[str, Any]) -> str:
    """Replace `$NAME` and `${NAME}` with their values. Raises UnsupportedMountError if a declared one has none."""

    def value(found: re.Match[str]) -> str:
        name = found["name"]
        stated = envs.get(name, found[0])
        # an empty `$DATA` or `$DATA/` would name the working directory or the root directory
        if stated is None or (stated == "" and found[0] == text.strip().rstrip("/")):
            raise _unset(name)
        return str(stated)

    return _VARIABLE.sub(value, text.strip())


def _unset(name: str) -> UnsupportedMountError:
    return UnsupportedMountError(f"{name} has no value; pass {shell.command('--env', name + '=VALUE')}")


def with_osmo(plan: Plan, file: Path) -> tuple[Plan, list[str]]:
    """Apply NVIDIA OSMO's rsync settings to a mirror's configuration. Also return notes on where spore differs."""
    settings = first_document(file)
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
    """A bucket in SkyPilot's `file_mounts`. `exists` is false for one with a `name`, whose `url` may lack a scheme."""

    url: str
    mode: str = COPY
    exists: bool = True
    other_store: str = ""  # a provider for which spore needs an endpoint
    sources: tuple[tuple[str, str], ...] = ()  # see `Mount`


class Mount(NamedTuple):
    """One path of a SkyPilot task on the nodes. With both `sources` and `bucket`, the sources are uploaded first."""

    sources: tuple[tuple[str, str], ...] = ()  # a name below the mount, or "" for the mount itself, and a local path
    bucket: BucketMount | None = None
    problem: str = ""  # why it cannot be mirrored, with the remedy


def _read_mount(stated: object, envs: dict[str, Any], where: str) -> Mount:
    """Parse an entry of `file_mounts`. Raises MirrorError if it is invalid, and UnsupportedMountError."""
    entry: dict[str, Any] = stated if isinstance(stated, dict) else {"source": stated, "mode": COPY}
    store, mode = (_filled(str(entry.get(key) or ""), envs) for key in ("store", "mode"))
    if mode and mode.upper() not in MODES:
        raise MirrorError(f"{where}: the mode is one of {', '.join(MODES)}, not {mode[:40]!r}")
    mode, is_list = mode.upper() or MODES[0], isinstance(entry.get("source"), list)
    if _is_read_only(entry, where):
        mode = COPY
    paths = [_filled(str(each), envs) for each in (entry["source"] if is_list else [entry.get("source")]) if each]
    for path in paths:
        if (unknown := _VARIABLE.search(path)) and not (is_url(path) or os.path.exists(os.path.expanduser(path))):
            raise _unset(unknown["name"])
    if any(map(is_url, paths)):
        if is_list:
            raise UnsupportedMountError("a list of sources takes only local paths; give each bucket its own mount")
        return Mount(bucket=BucketMount(_bucket_url(paths[0]), mode))
    sources = {os.path.basename(local_path(path).rstrip("/")) if is_list else "": path for path in paths}
    if len(sources) < len(paths):
        raise MirrorError(f"{where}: two sources have the same name; give one of them its own mount")
    if sources and mode == COPY:
        return Mount(tuple(sources.items()))
    name = str(entry.get("name") or "")
    if not (sources or name):
        raise UnsupportedMountError("it has no source; add `source`, or the `name` of a bucket")
    try:
        name = _filled(name, envs)
    except UnsupportedMountError:
        if not sources:  # a local source can be mirrored without the bucket's name
            raise
        name = ""
    scheme = SCHEME_OF_STORE.get(store.lower(), "")
    return Mount(tuple(sources.items()), BucketMount(f"{scheme}://{name}", mode, False, "" if scheme else store))


def _is_read_only(entry: dict[str, Any], where: str) -> bool:
    """See `FileMountType`, `MountConfig` and `MountCachedConfig` in sky/data/storage.py."""
    config = section(entry.get("config"), where)
    stated = section(config.get("mount") or config.get("mount_cached"), where)
    by_type = str(entry.get("type")).upper().endswith("_RO")
    return flag({"read_only": by_type} | stated, "read_only", Path(where))


def _bucket_url(source: str) -> str:
    try:
        return str(read_location(source))
    except ValueError as error:
        if unknown := _VARIABLE.search(source):
            raise _unset(unknown["name"]) from None
        if source.partition("://")[2].partition("/")[0].endswith(DIRECTORY_BUCKETS):
            raise UnsupportedMountError(str(error)) from None
        remedy = "if the store speaks S3, write s3://BUCKET/PREFIX and set AWS_ENDPOINT_URL, or else download it first"
        raise UnsupportedMountError(f"its source is not a bucket on S3, GCS or Azure; {remedy}") from None
