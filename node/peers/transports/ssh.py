"""Writes a temporary SSH configuration for each use, which trusts only the host's pinned key.

The file names the host, so arguments need no options and no shell. The user's own configuration, SSH agent, passwords
and known hosts are not used.
"""

import os
import re
import stat
from dataclasses import dataclass
from pathlib import Path

from protocol.fleet import Host, Ssh, split_address
from storage import presence

ALIAS = "spore-peer"  # the host's name in the configuration file
CONNECT_SECONDS = 10
ALIVE_SECONDS = 10
SHARED_IDLE_SECONDS = 120  # a shared connection then ends by itself, also if the agent was killed
CONTROL_SOCKET = "control"  # a relative path, because that of a socket is limited to about 100 bytes
CONFIG, KNOWN_HOSTS = "ssh_config", "known_hosts"
# rsync escapes remote paths for the remote shell only since 3.2.4. These variables make every version leave that to
# `remote` (rsync(1), "--old-args" and RSYNC_OLD_ARGS). `-s` is not used, because `rrsync` rejects it.
RSYNC_ENVIRONMENT = {"RSYNC_OLD_ARGS": "1", "RSYNC_PROTECT_ARGS": "0"}
_KEY = re.compile(r"(ssh-ed25519|ecdsa-sha2-nistp(?:256|384|521)|ssh-rsa) [A-Za-z0-9+/=]{40,2000}")


@dataclass(frozen=True, slots=True)
class SshTarget:
    user: str | None
    host: str
    port: int
    key: Path
    host_key: str
    ssh: Ssh


def why_not(host: Host, folder: Path) -> str:
    """Return why SSH cannot be used for a host, or "" if it can."""
    if host.ssh is None:
        return "no SSH entry in the hosts file"

    try:
        reach(host, folder)
    except ValueError as error:
        return str(error)
    return ""


def reach(host: Host, folder: Path) -> SshTarget:
    """Return a host's SSH settings. Relative key paths start at the data directory. Raises ValueError."""
    ssh = host.ssh
    if ssh is None or ssh.host_key is None:
        raise ValueError("its SSH entry has no host_key to pin")
    pinned = _KEY.match(ssh.host_key)
    if pinned is None:
        raise ValueError("host_key is not a public key such as: ssh-ed25519 AAAA…")
    address = ssh.host or (split_address(host.dial_address)[0] if host.dial_address else "")
    if not address:
        raise ValueError("no address is known for SSH; set ssh.host")
    if ssh.key is None:
        raise ValueError("its SSH entry names no key")
    key = folder / Path(ssh.key).expanduser()
    if not presence.is_file(key) or '"' in str(key):
        raise ValueError(f"there is no usable key file {key}")
    return SshTarget(ssh.user, address, ssh.port, key, pinned[0], ssh)


def remote(path: str) -> str:
    """Format a remote path for rsync. It is escaped with backslashes, the only quoting that `rrsync` supports."""
    return f"{ALIAS}:" + re.sub(r"[^\w/.,:=@%+-]", r"\\\g<0>", path)


def configure(target: SshTarget, folder: Path, is_shared: bool = False) -> None:
    """Write the configuration and known-hosts files to `folder`. Run ssh there with `-F ssh_config`.

    With `is_shared`, the first ssh leaves its connection open for the next ones. `ssh -O exit` closes it.
    """
    (folder / KNOWN_HOSTS).write_text(f"{ALIAS} {target.host_key}\n")
    user = [f"User {target.user}"] if target.user else []
    lines = [
        f"Host {ALIAS}",
        f"HostName {target.host}",
        f"Port {target.port}",
        *user,
        f'IdentityFile "{target.key}"',
        "IdentitiesOnly yes",
        f"HostKeyAlias {ALIAS}",
        f"UserKnownHostsFile {KNOWN_HOSTS}",
        "GlobalKnownHostsFile /dev/null",
        "StrictHostKeyChecking yes",
        "UpdateHostKeys no",
        "BatchMode yes",
        "PreferredAuthentications publickey",
        f"ConnectTimeout {CONNECT_SECONDS}",
        "ConnectionAttempts 1",
        f"ServerAliveInterval {ALIVE_SECONDS}",
        "ServerAliveCountMax 3",
        "ClearAllForwardings yes",
        "ForwardAgent no",
        "PermitLocalCommand no",
        "LogLevel ERROR",
    ]
    if is_shared and _supports_control_socket(folder):
        lines += ["ControlMaster auto", f"ControlPath {CONTROL_SOCKET}", f"ControlPersist {SHARED_IDLE_SECONDS}"]
    (folder / CONFIG).write_text("\n".join(lines) + "\n")


def _supports_control_socket(folder: Path) -> bool:
    """Whether a directory can have a socket with a hard link. ssh fails if it cannot create these."""
    try:
        os.mknod(folder / "probe", stat.S_IFSOCK | 0o600)
        os.link(folder / "probe", folder / "probe-link")
    except OSError:
        return False
    return True
