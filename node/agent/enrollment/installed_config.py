"""Installs a version of the hosts file in a data directory, and remembers which one was installed last."""

import json
import time
from contextlib import suppress
from pathlib import Path

from node.base.host.atomic_files import replace_file
from protocol.gossip.config_history import ConfigVersion, version_of
from storage import presence

HOSTS_FILE, INSTALLED_FILE = "distributed_hosts.yaml", "config-version.json"
HOSTS_FILE_MODE = 0o644  # it has no secrets, and people and Ansible read it
SKEW_SECONDS = 60  # between the clocks of an issuer and this node


def read_installed(directory: Path) -> ConfigVersion | None:
    """Return the version that was installed last, or None. After damage, the current version is installed again."""
    try:
        return version_of(json.loads((directory / INSTALLED_FILE).read_bytes()))
    except FileNotFoundError, ValueError:
        return None


def write_installed(directory: Path, version: ConfigVersion | None) -> None:
    if version is None:
        (directory / INSTALLED_FILE).unlink(missing_ok=True)
    else:
        replace_file(directory / INSTALLED_FILE, json.dumps(version.payload()).encode())


def read_hosts_file(directory: Path) -> str:
    """Return the hosts file's text with its line endings, or "" if it is missing or is not UTF-8."""
    try:
        return (directory / HOSTS_FILE).read_bytes().decode("utf-8-sig")
    except FileNotFoundError, UnicodeError:
        return ""


def replaced_since(directory: Path, version: ConfigVersion) -> bool:
    """Whether the hosts file was written after a version was published."""
    with suppress(FileNotFoundError):
        return version.at + SKEW_SECONDS < (directory / HOSTS_FILE).stat().st_mtime <= time.time() + SKEW_SECONDS
    return False


def write_hosts_file(directory: Path, content: bytes, backup_suffix: str) -> bool:
    """Replace the hosts file atomically. Returns whether a different file was first copied to `backup_suffix`."""
    path = directory / HOSTS_FILE
    before = path.read_bytes() if presence.exists(path) else None
    if before == content:
        return False
    if before is not None and backup_suffix:
        replace_file(path.with_name(HOSTS_FILE + backup_suffix), before, HOSTS_FILE_MODE)
    replace_file(path, content, HOSTS_FILE_MODE)
    return before is not None and bool(backup_suffix)
