"""The settings of a hosts file as pydantic models, with their units, bounds and descriptions.

An unset field is None here, because the defaults are defined only in `protocol/fleet.py`. `all_settings` combines both.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from functools import partial
from typing import Annotated, Any, TypeVar

from pydantic import BaseModel, ConfigDict, Field, PlainValidator, ValidationError, model_validator
from pydantic_core import ErrorDetails

from node.config import values
from node.config.errors import PROBLEMS_MAX, BadValueError, Findings, Path, did_you_mean, shown
from protocol.fleet import GIB, MIB, Bandwidth, Host, Kind, Priority, Routing, Ssh, Target

DAY_SECONDS = 86400.0  # every timer of an agent fires at least daily
LIST_MAX = 1000  # a longer list is a mistake, and each pattern is matched against every host


def _reads(read: Callable[[str], object]) -> PlainValidator:
    return PlainValidator(values.scalar(read))


def _seconds(least: float, most: float) -> PlainValidator:
    return _reads(partial(values.read_seconds, least=least, most=most))


def _count(least: int, most: int) -> PlainValidator:
    return _reads(partial(values.read_count, least=least, most=most))


def _choice(*choices: str) -> PlainValidator:
    return _reads(partial(values.read_choice, choices=choices))


def _bytes(least: int) -> PlainValidator:
    return _reads(partial(values.read_bytes, least=least))


def _setting(unit: str, meaning: str, **more: Any) -> Any:
    """Declare an optional setting."""
    return Field(None, description=meaning, json_schema_extra={"unit": unit}, **more)


Node = Annotated[str, _reads(values.read_node)]
Pattern = Annotated[str, _reads(values.read_pattern)]
Provider = Annotated[str, _reads(values.read_label)]
Rate = Annotated[Bandwidth, _reads(values.read_bandwidth)]
Role = Annotated[str, _reads(values.read_role)]
Glob = Annotated[str, _reads(values.read_glob)]
FolderGlob = Annotated[str, _reads(values.read_folder_glob)]
Address = Annotated[str | None, _reads(values.read_address)]
Label = Annotated[str | None, _reads(values.read_label)]
Flag = Annotated[bool | None, _reads(values.read_flag)]
Text = Annotated[str | None, _reads(values.read_text)]
FilePath = Annotated[str | None, _reads(values.read_path)]
Folder = Annotated[str, _reads(values.read_path)]
FileName = Annotated[str, _reads(values.read_file_name)]
Percent = Annotated[float | None, _reads(values.read_percent)]


class Section(BaseModel):
    """The base class of all sections. Unknown keys are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True, arbitrary_types_allowed=True)


class ExternalSettings(Section):
    """One entry of `allowed_external_storage`."""

    host: Annotated[str | None, _reads(values.read_host_name)] = _setting("host name", "the machine outside the fleet")
    path: FilePath = _setting("path", "the folder on it")
    schedule: Annotated[str, _reads(values.read_schedule)] = Field(
        "0 */6 * * *",
        description="when copies are due, as cron writes it, in UTC; `live`: a bucket gets every version at once",
        json_schema_extra={"unit": "cron"},
    )
    ssh: "SshSettings | None" = _setting("section", "how SSH reaches it; `key` and `host_key` are needed")
    url: Annotated[str | None, _reads(values.read_bucket_url)] = _setting(
        "s3://, gs://, az://", "a bucket and a prefix, instead of `host` and `path`"
    )
    kinds: list[Role] | None = _setting("list of kinds", "what goes to the bucket; all unless said", max_length=64)
    folder: Annotated[str | None, _reads(values.read_root_folder)] = _setting(
        "path below the root", "only this folder goes there, with every file in it; `live` unless said"
    )
    link: FilePath = _setting("path", "made on each node to lead to that folder, as `/outputs`; `~` is the workspace")
    endpoint: Annotated[str | None, _reads(values.read_endpoint)] = _setting(
        "URL", "where the store answers, when it is not Amazon's, Google's or Microsoft's own"
    )
    region: Label = _setting("name", "the bucket's region")
    profile: Text = _setting("name", "the profile in `~/.aws` that has its credentials")
    provider: Label = _setting("name", "whose store it is, for prices; without an `endpoint` aws, gcp or azure")

    @model_validator(mode="before")
    @classmethod
    def _url_alone(cls, entry: object) -> object:
        return {"url": entry} if isinstance(entry, str) and "://" in entry else entry


class AllowedSettings(Section):
    """One entry of `allowed_paths`."""

    path: Folder = Field(description="a folder that other nodes may read", json_schema_extra={"unit": "path"})
    writable: Flag = _setting("true, false", "they may write there, too")


class SharedSettings(Section):
    """The settings of `sync_routing` that a host's entry can override."""

    auto_sync_interval_seconds: Annotated[float | None, _seconds(0.1, DAY_SECONDS)] = _setting(
        "seconds", "rescan, look at what is pending, and take at most one snapshot of each changed database"
    )
    gossip_interval_seconds: Annotated[float | None, _seconds(0.1, DAY_SECONDS)] = _setting(
        "seconds", "the upper bound between digests exchanged when nothing happens"
    )
    max_concurrent_syncs: Annotated[int | None, _count(1, 64)] = _setting(
        "count", "transfers of large artifacts at one time, in each direction"
    )
    max_relays: Annotated[int | None, _count(0, 64)] = _setting(
        "count", "artifacts carried at one time for nodes that cannot reach each other; 0: none"
    )
    bandwidth_limit_mbps: Annotated[Bandwidth | None, _reads(values.read_bandwidth_mbps)] = _setting(
        "megabytes per second", "the egress limit in payload bytes; or write `bandwidth_limit`"
    )
    bandwidth_limit: Annotated[Bandwidth | None, _reads(values.read_bandwidth)] = _setting(
        "rate with unit", "the egress limit with its unit, such as `400 Mbit/s`, or `none`"
    )
    provider_limits: dict[Provider, Rate] | None = _setting(
        "section of rates", "egress budgets towards all hosts of a provider together, as `vast: 50 MB/s`"
    )
    peer_limits: dict[Pattern, Rate] | None = _setting(
        "section of rates", "egress budgets towards each host that a pattern matches, as `runpod-*: 100 Mbit/s`"
    )
    max_disk_usage_percent: Percent = _setting(
        "percent", "used / (used + available), as df prints it, above which nothing is held for others"
    )
    min_free_disk_percent: Percent = _setting(
        "percent", "the same bound from the other side; stated alone, the other follows; of two the stricter wins"
    )
    min_free_bytes: Annotated[int | None, _bytes(0)] = _setting(
        "size", "below this much free space the node's own new artifacts are refused too"
    )
    max_bytes: Annotated[int | None, _bytes(0)] = _setting(
        "size", "at most this much is held for others, whatever the disk's size"
    )
    emergency_disk_percent: Percent = _setting(
        "percent", "above it (and above the cap) copies that enough other nodes confirm make room"
    )
    min_copies: Annotated[int | None, _count(1, 16)] = _setting(
        "count", "receipts from other stores before an artifact is durable"
    )
    dial_seconds_max: Annotated[float | None, _seconds(0.1, 300)] = _setting(
        "seconds", "how long a connection may take to be made"
    )
    settle_seconds: Annotated[float | None, _seconds(0, 300)] = _setting(
        "seconds", "a file is finished when unchanged this long, where the kernel cannot tell"
    )
    snapshot_seconds_min: Annotated[float | None, _seconds(0, DAY_SECONDS)] = _setting(
        "seconds", "the least time between two snapshots of one database"
    )
    snapshot_host: Annotated[str | None, _reads(values.read_node)] = _setting(
        "host", "who copies the live databases of a shared root, where no agent sees whose process has them open"
    )
    linger_seconds: Annotated[float | None, _seconds(0, 600)] = _setting(
        "seconds",
        "how long a stopping agent waits for a last file, unless its machine ends: then it has all of flush_seconds",
    )
    flush_seconds: Annotated[float | None, _seconds(0, 600)] = _setting(
        "seconds",
        "how long a stopping agent pushes what is at risk before it exits; unless stated, the provider decides",
    )
    copy_max: Annotated[int | None, _bytes(0)] = _setting(
        "size", "up to this size a file is copied to accept it; above, it is accepted by reference"
    )
    wal_bytes_max: Annotated[int | None, _bytes(MIB)] = _setting(
        "size", "the write-ahead log's bound; at it, new artifacts wait"
    )
    scrub_days: Annotated[float | None, _seconds(0, 3650)] = _setting(
        "days", "all that is held is read again within so many days; 0: only by `spore verify`"
    )
    staging_bytes_max: Annotated[int | None, _bytes(MIB)] = _setting(
        "size", "the bound of all unfinished incoming transfers together"
    )
    metrics_port: Annotated[int | None, _count(1, 65535)] = _setting(
        "port", "shows metrics without TLS on loopback too; only the node's own port does unless said"
    )
    allowed_external_storage: list[ExternalSettings] | None = _setting(
        "list", "places outside the fleet that may receive backups", max_length=64
    )
    workspace: FilePath = _setting("path", "the folder that mirrors may always read and write, and that `~` means")
    allowed_paths: dict[str, AllowedSettings] | None = _setting(
        "section",
        "further folders for mirrors, each under a name; the longest that a path lies in counts",
        max_length=64,
    )


class SyncRoutingSettings(SharedSettings):
    """The section `sync_routing`."""

    exclude_from_sync: list[Pattern] | None = _setting(
        "list of patterns", "hosts that never hold copies; they still send, gossip and get", max_length=LIST_MAX
    )
    nfs_sharing_groups: list[list[Node]] | None = _setting(
        "list of lists of hosts", "hosts that share one root: one store, one copy", max_length=LIST_MAX
    )
    ephemeral_hosts: list[Pattern] | None = _setting(
        "list of patterns", "hosts that can vanish without notice", max_length=LIST_MAX
    )
    egress_prices: dict[Provider, Annotated[float, _reads(values.read_price)]] | None = _setting(
        "section of prices", "what a GB costs that leaves a provider, as `aws: 0.09`"
    )


class KindSettings(Section):
    """One entry of `kinds`. For a default kind, unset fields keep their defaults."""

    paths: list[Glob] | None = _setting(
        "list of globs", "the files of this kind below the root; `**` is any number of folders", max_length=64
    )
    folders: list[FolderGlob] | None = _setting(
        "list of globs", "folders of this kind below the root, each one artifact: `checkpoints/*/`", max_length=64
    )
    complete: Annotated[str | None, _reads(values.read_file_name)] = _setting(
        "file name", "the file whose presence in such a folder says that it is complete"
    )
    namespace: Annotated[str | None, _choice("cluster", "node")] = _setting(
        "cluster, node", "`node`: every node has its own names; `cluster`: one name, one artifact"
    )
    strategy: Annotated[str | None, _choice("hybrid", "broadcast", "pull")] = _setting(
        "hybrid, broadcast, pull", "to `min_copies` and the roles; to every eligible host; or on request"
    )
    roles: list[Role] | None = _setting("list of roles", "the roles that want it; none: no restriction", max_length=64)
    versions: Annotated[int | None, _count(1, 1000)] = _setting("count", "durable versions that are kept")
    snapshot: Annotated[str | None, _choice("sqlite")] = _setting(
        "sqlite", "take snapshots of SQLite databases at rest too; those in use get them whatever their kind"
    )
    scope: Annotated[str | None, _choice("cluster", "peers")] = _setting(
        "cluster", "who is concerned; `peers` is reserved"
    )
    min_copies: Annotated[int | None, _count(1, 16)] = _setting("count", "as in `sync_routing`, for this kind")
    copy_max: Annotated[int | None, _bytes(0)] = _setting("size", "as in `sync_routing`, for this kind")
    expire_after: Annotated[float | None, _seconds(60, 100 * 365 * DAY_SECONDS)] = _setting(
        "seconds", "older versions are deleted everywhere, except those at risk and the newest checkpoint of a series"
    )
    expire_newest: Flag = _setting(
        "true, false", "let `expire_after` and `spore rm --expire` delete the newest checkpoint of a series too"
    )
    delete: Annotated[str | None, _choice("ignore", "propagate")] = _setting(
        "ignore, propagate", "what it means that a user deletes a watched file: nothing, or as `spore rm`"
    )
    priority: Annotated[Priority | None, _choice("low", "normal", "high", "critical")] = _setting(
        "low, normal, high, critical", "what goes first when not everything can, as before an ephemeral host ends"
    )
    handover: Flag = _setting(
        "true, false", "one run goes on from host to host: its newest version replaces those of other hosts, too"
    )
    keep: Annotated[int | None, _count(1, 1000)] = _setting(
        "count", "of files that differ in their last number, as `step-500`: so many of the newest have all copies"
    )
    send_to: list[Node] | None = _setting(
        "list of targets", "who gets each artifact once it is complete", max_length=16
    )
    rows: Annotated[str | None, _reads(values.read_rows)] = _setting(
        "table.column", "where its databases have the id of a single row, as `games.id`"
    )


class SshSettings(Section):
    """SSH access to a host, for deployment and for agents that cannot reach its port."""

    host: Annotated[str | None, _reads(values.read_host_name)] = _setting(
        "host name", "where SSH reaches it, when that is not the host of its address"
    )
    user: Annotated[str | None, _reads(values.read_user)] = _setting("name", "the login")
    port: Annotated[int | None, _count(1, 65535)] = _setting("port", "the SSH port")
    key: FilePath = _setting("path", "a private key file on the machine that connects")
    host_key: Text = _setting("public key", "the host's own key, pinned; agents use no SSH without it")
    command: Text = _setting("command", "how `spore` is run there, for agents that fetch over rsync")
    dir: FilePath = _setting("path", "the node's folder there, when it is not the default of that login")


class TargetSettings(Section):
    """One entry of `targets`."""

    node: Annotated[str | None, _reads(values.read_node)] = _setting("host", "the node on which it lies")
    ssh: SshSettings | None = _setting("section", "or how SSH reaches it; `send_to` needs `key` and `host_key`")
    path: FilePath = _setting("path", "the project's folder there")
    paths: dict[FileName, Folder] | None = _setting(
        "section of paths", "first folders of the project that lie elsewhere there, as `wandb: /data/wandb`"
    )


class HostSettings(SharedSettings):
    """One entry of `hosts`: the node's own settings, and its overrides of `sync_routing`."""

    address: Address = _setting(
        "host:port", "where others dial it; without one it only dials out; port 7946 unless said"
    )
    provider: Label = _setting("name", "whose machine it is; decides domain and bandwidth")
    region: Label = _setting("name", "where the provider runs it; part of the domain")
    domain: Label = _setting("name", "the failure domain, instead of provider and region")
    role: Annotated[str | None, _reads(values.read_role)] = _setting("name", "what it does, as kinds name it")
    root: FilePath = _setting(
        "path", "the folder of users' files; `files` unless said. A relative path begins at the node's folder"
    )
    listen: Annotated[str | None, _reads(partial(values.read_address, binds=True))] = _setting(
        "host:port", "what it binds; every interface at the address's port unless said"
    )
    advertise: Address = _setting("host:port", "where others dial it, when that differs from `address`")
    sync_priority: Annotated[Priority | None, _choice("low", "normal", "high", "critical")] = _setting(
        "low, normal, high, critical", "the order in which hosts are served"
    )
    ephemeral: Flag = _setting("true, false", "overrides the patterns of `ephemeral_hosts`")
    excluded: Flag = _setting("true, false", "overrides the patterns of `exclude_from_sync`")
    receive: dict[Role, Annotated[bool, _reads(values.read_flag)]] | None = _setting(
        "kind: true, false", "kinds that it holds or, with false, never becomes a holder of; the others it holds"
    )
    issuer: Flag = _setting("true, false", "it keeps the cluster's CA key and admits nodes")
    downlink: Annotated[Bandwidth | None, _reads(values.read_bandwidth)] = _setting(
        "rate with unit", "what its line receives at most; used only to estimate `spore broadcast`"
    )
    egress_price: Annotated[float | None, _reads(values.read_price)] = _setting(
        "price", "what a GB costs that leaves it, instead of its provider's price"
    )
    ssh: SshSettings | None = _setting("section", "how it is reached over SSH")


class FileSettings(Section):
    """The top level. Sections are validated separately, so that an error in one does not hide the others."""

    cluster: Annotated[str | None, _reads(values.read_cluster)] = _setting(
        "name", "the cluster's name; `fleet` unless said"
    )
    sync_routing: Any = _setting("section", "how nodes sync, unless their entries say otherwise")
    kinds: Any = _setting("section", "the kinds of artifacts, beside or instead of the default ones")
    hosts: Any = _setting("section", "every listed node by its id (required)")
    targets: Any = _setting("section", "named places for finished runs")


@dataclass(frozen=True, slots=True)
class Setting:
    """The documentation of one setting, for the template and the reference."""

    section: str
    name: str
    unit: str
    default: str
    meaning: str


# The keys whose field in `protocol/fleet.py` has a different name.
FIELD_NAMES: Mapping[str, str] = {
    "copy_max": "copy_max_bytes",
    "bandwidth_limit_mbps": "bandwidth_limit",
    "expire_after": "expire_after_seconds",
}
ENVIRONMENT: Mapping[str, str] = {
    "SPORE_SYNC_INTERVAL": "auto_sync_interval_seconds",
    "SPORE_GOSSIP_INTERVAL": "gossip_interval_seconds",
    "SPORE_SYNC_MAX_CONCURRENT": "max_concurrent_syncs",
    "SPORE_SYNC_BANDWIDTH_MBPS": "bandwidth_limit_mbps",
    "SPORE_SYNC_MAX_DISK_USAGE": "max_disk_usage_percent",
    "SPORE_FLUSH_SECONDS": "flush_seconds",
}
# The variables with which a machine supplements or replaces its entry in the hosts file.
HOST_ENVIRONMENT: Mapping[str, str] = {
    "SPORE_ADVERTISE": "advertise",
    "SPORE_LISTEN": "listen",
    "SPORE_PROVIDER": "provider",
    "SPORE_REGION": "region",
    "SPORE_EPHEMERAL": "ephemeral",
}


def default_text(value: object, unit: str) -> str:
    """Format a default as a user would write it, or as a dash if there is none."""
    if value is None or value in ((), "", {}):
        return "—"
    if isinstance(value, bool):
        return str(value).lower()
    if unit == "size" and isinstance(value, int):
        scale, suffix = (GIB, "GiB") if value % GIB == 0 else (MIB, "MiB")
        return f"{value // scale} {suffix}"
    return f"{value:g}" if isinstance(value, float) else str(value)


def _settings(section: str, model: type[Section], defaults: object, skip: frozenset[str]) -> list[Setting]:
    """Return the settings of one section, with their defaults from `protocol/fleet.py`."""
    listed = []
    for name, info in model.model_fields.items():
        extra = info.json_schema_extra
        unit = str(extra["unit"]) if isinstance(extra, dict) else ""
        stated = getattr(defaults, FIELD_NAMES.get(name, name), None)
        value = stated if stated is not None or info.is_required() else info.default
        if name not in skip:
            listed.append(Setting(section, name, unit, default_text(value, unit), info.description or ""))
    return listed


def all_settings() -> tuple[Setting, ...]:
    """Return all settings in the order of the models."""
    shared = frozenset(SharedSettings.model_fields)
    return (
        *_settings("", FileSettings, None, frozenset()),
        *_settings("sync_routing", SyncRoutingSettings, Routing(), frozenset()),
        *_settings("allowed_external_storage", ExternalSettings, None, frozenset()),
        *_settings("allowed_paths", AllowedSettings, None, frozenset()),
        *_settings("targets", TargetSettings, Target(), frozenset()),
        *_settings("kinds", KindSettings, Kind("x"), frozenset()),
        *_settings("hosts", HostSettings, Host("x"), shared),
        *_settings("ssh", SshSettings, Ssh(), frozenset()),
    )


SECTION_MODELS: Mapping[str, type[Section]] = {
    "sync_routing": SyncRoutingSettings,
    "hosts": HostSettings,
    "kinds": KindSettings,
    "the top level": FileSettings,
}
# Hints for the `sync_routing` lists that are written differently in a host's entry.
FORM_IN_A_HOST: Mapping[str, str] = {
    "exclude_from_sync": "Write excluded: true in the host's entry.",
    "ephemeral_hosts": "Write ephemeral: true in the host's entry.",
    "nfs_sharing_groups": "Name the group under sync_routing.",
    "egress_prices": "Write egress_price: 0.09 in the host's entry.",
}
M = TypeVar("M", bound=Section)


def read_section(model: type[M], content: object, path: Path, findings: Findings) -> M:
    """Validate a section, recording and omitting invalid fields. All fields of `model` must be optional."""
    if not isinstance(content, dict):
        if content is not None:  # a section whose lines are all commented out is empty
            findings.error(
                path, "a section of `key: value` lines belongs here", "Indent the settings below it.", content
            )
        content = {}
    try:
        return model.model_validate(content)
    except ValidationError as error:
        problems = error.errors(include_url=False)
    for problem in problems[:PROBLEMS_MAX]:
        _note(problem, model, path, findings)
    unusable = {str(problem["loc"][0]) for problem in problems}
    return model.model_validate({key: value for key, value in content.items() if key not in unusable})


def _note(problem: ErrorDetails, model: type[Section], path: Path, findings: Findings) -> None:
    """Record a pydantic error with spore's wording."""
    where, value = (*path, *problem["loc"]), problem.get("input")
    cause = problem.get("ctx", {}).get("error")
    key = str(problem["loc"][-1])
    if isinstance(cause, BadValueError):
        findings.error(where, cause.message, cause.suggestion, value)
    elif problem["type"] == "extra_forbidden":
        findings.error(where, "this key is unknown", _instead(key, model, problem["loc"], path), value)
    elif problem["type"] == "missing":
        findings.error(where, "this key is missing", f"Add {key}.")
    elif problem["type"] == "too_long":
        findings.error(where, "this list is too long", "Use patterns instead of single names.")
    elif problem["type"] == "list_type":
        findings.error(where, f"{shown(value)} stands where a list belongs", f"Write {key}: [first, second].", value)
    else:
        findings.error(where, "a section of `key: value` lines belongs here", "Indent its settings.", value)


def _instead(key: str, model: type[Section], loc: tuple[int | str, ...], path: Path) -> str:
    """Suggest a fix for an unknown key: a similar key, or the section that it belongs in."""
    inner: Mapping[str, type[Section]] = {
        "ssh": SshSettings,
        "allowed_external_storage": ExternalSettings,
        "allowed_paths": AllowedSettings,
    }
    here = inner.get(str(loc[0]), model) if len(loc) > 1 else model
    if here is HostSettings and key in FORM_IN_A_HOST:
        return FORM_IN_A_HOST[key]
    elsewhere = [name for name, other in SECTION_MODELS.items() if key in other.model_fields]
    if elsewhere and len(loc) == 1:
        return f"It stands under {elsewhere[0]}."
    listing = f"Known here are {', '.join(sorted(here.model_fields))}."
    return did_you_mean(key, here.model_fields, listing if len(listing) < 120 else "Remove it, or see the manual.")


def stated(settings: Section, target: type) -> dict[str, Any]:
    """Return the explicitly set values that are fields of `target`, under the target's field names."""
    known = {entry.name for entry in fields(target)}
    found = {FIELD_NAMES.get(key, key): getattr(settings, key) for key in sorted(settings.model_fields_set)}
    kept = {key: value for key, value in found.items() if key in known and value is not None}
    return {key: tuple(value) if isinstance(value, list) else value for key, value in kept.items()}
