"""The content and location of the systemd unit that `spore service` installs.

The unit starts, supervises, limits and stops the agent like the Ansible role's unit; a test compares the two. It omits
the role's sandbox, because this agent runs as the owner of its data directory and needs the same access as when that
user starts it by hand.
"""

import math
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from node.base.host.accounts import xdg_folder
from node.base.ipc.address import user_name
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows.errors import usage_errors
from protocol import shell
from storage import presence
from storage.mounts import mount_at
lazy from node.config import ConfigError
lazy from node.config.errors import StartupError
lazy from node.config.local_host import root_of
lazy from node.peers.pki.identity import IdentityError
lazy from node.peers.pki.load_node import load_node

MARK = "# Written by `spore service install` for "
STOP_MARGIN_SECONDS = 30  # added to the final flush, like `spore_agent_stop_margin_seconds` in the Ansible role
ROLE_COMMAND = r"^ExecStart=\S*/spore agent (\S+)$"
SYSTEM_FOLDER = Path("/etc/systemd/system")
SYSTEM_ENVIRONMENT = Path("/etc/spore/environment")

RUNNING = """\
ExecReload=/bin/kill -HUP $MAINPID
Type=notify
NotifyAccess=main
TimeoutStartSec=15min
WatchdogSec=90
KillMode=mixed
Restart=always
RestartSec=2
RestartPreventExitStatus=2
UMask=0022
Nice=5
IOSchedulingClass=best-effort
IOSchedulingPriority=6
OOMPolicy=continue
MemoryMax=4G
TasksMax=2048
LimitNOFILE=65536
LimitCORE=0"""
# Units stop in the reverse order, so these stay up during the final flush. `network.target` does not cover them.
VPNS = (
    "tailscaled.service wg-quick.target wg-quick@wg0.service openvpn.service "
    "zerotier-one.service netbird.service nebula.service"
)
# Dependencies and privileges that only the system manager supports.
SYSTEM_ORDER = f"Wants=network-online.target\nAfter=network-online.target nss-lookup.target time-sync.target {VPNS}"
SYSTEM_RIGHTS = "OOMScoreAdjust=-250\nAmbientCapabilities=CAP_LEASE"


@dataclass(frozen=True, slots=True)
class Unit:
    """A named system unit, or a user unit of the current user."""

    name: str
    system: bool

    @property
    def path(self) -> Path:
        return (SYSTEM_FOLDER if self.system else _config() / "systemd/user") / f"{self.name}.service"

    @property
    def environment(self) -> Path:
        return SYSTEM_ENVIRONMENT if self.system else _config() / "spore/environment"

    @property
    def scope(self) -> list[str]:
        """The leading arguments for `systemctl` and `journalctl`."""
        return [] if self.system else ["--user"]

    def made_for(self) -> Path | None:
        """Return the data directory in the unit file, if that exists. Raises CommandError if spore did not write it."""
        if not os.path.lexists(self.path):
            return None
        first = self.path.read_text(errors="replace").partition("\n")[0] if presence.is_file(self.path) else ""
        if not first.startswith(MARK):
            message = f"{self.path} was not written by `spore service` and is left unchanged; use another --name"
            raise CommandError(message, EXIT_USAGE)
        return Path(first.removeprefix(MARK))

    def text(self, directory: Path, command: list[str]) -> str:
        """Return the unit file for the node in `directory`, an absolute path. Raises CommandError."""
        owner = user_name(directory.stat().st_uid)
        with usage_errors(ConfigError, IdentityError, StartupError):
            identity, fleet = load_node(directory)
            host = fleet.host(identity.node)
            if self.system and host.root:  # `~` is the home directory of the unit's user, not of the installing one
                host = replace(host, root=re.sub(r"^~(?=/|$)", f"~{owner}", host.root))
            root = root_of(host, directory)
        node = identity.node
        mounts = " ".join(_word(str(path)) for path in (directory, root))
        start = " ".join(_word(word).replace("$", "$$") for word in [*command, "agent", str(directory)])
        wanted_by = f"{'multi-user' if self.system else 'default'}.target"
        conditions = []
        mount = mount_at(root)
        if self.system and mount.is_shared_volume:
            wanted_by += f" {_unit_of_mount(mount.point)}"
            conditions.append(f"ConditionPathIsMountPoint={mount.point.replace('%', '%%')}")  # fstab may lack it
        lines = [
            f"{MARK}{directory}",
            f"# `{shell.command('systemctl', *self.scope, 'edit', self.name)}` makes changes that a new install keeps.",
            "[Unit]",
            f"Description=spore agent of {node} in {fleet.cluster}",
            *([SYSTEM_ORDER, f"RequiresMountsFor={mounts}"] if self.system else []),
            *conditions,
            "StartLimitIntervalSec=0",
            "\n[Service]",
            *([f"User={owner}", SYSTEM_RIGHTS] if self.system else []),
            f"EnvironmentFile=-{str(self.environment).replace('%', '%%')}",
            f"ExecStart={start}",
            f"TimeoutStopSec={math.ceil(fleet.flush_seconds(node) + STOP_MARGIN_SECONDS)}",
            RUNNING,
            "\n[Install]",
            f"WantedBy={wanted_by}",
        ]
        return "\n".join(lines) + "\n"


def units_of(directory: Path) -> Iterator[Unit]:
    """Yield the units that run the agent of a data directory, whether `spore service` or Ansible wrote them."""
    for system in (False, True):
        for path in sorted(Unit("spore", system).path.parent.glob("*.service")):
            with suppress(OSError):  # an unreadable unit, a masked one, or one whose data directory is gone
                text = path.read_text(errors="replace") if presence.is_file(path) else ""
                match = re.match(f"{re.escape(MARK)}(.*)", text) or re.search(ROLE_COMMAND, text, re.MULTILINE)
                if match and directory.samefile(match[1]):
                    yield Unit(path.stem, system)


def _unit_of_mount(point: str) -> str:
    """Return the mount unit of a root's shared volume.

    If that mount fails at boot, so does the agent's start. systemd starts the units that a mount wants once it appears
    (retroactively_start_dependencies in src/core/unit.c). The name is escaped as in systemd.unit(5).
    """
    path = os.fsencode(point.strip("/"))
    escaped = re.sub(rb"^\.|[^\w:./]", lambda match: b"\\x%02x" % ord(match[0]), path)
    return f"{escaped.decode().replace('/', '-') or '-'}.mount"


def _config() -> Path:
    return xdg_folder("XDG_CONFIG_HOME", "~/.config")


def _word(text: str) -> str:
    """Quote text as one word of a unit file (systemd.syntax(7), "Quoting"; systemd.unit(5), "Specifiers")."""
    if not text.isprintable() or "\\" in text:  # a trailing backslash joins lines, even in a comment
        raise CommandError(f"{text!a} cannot be used in a unit file; use a path without special characters", EXIT_USAGE)
    text = text.replace("%", "%%")
    return text if re.fullmatch(r"[\w./+-]+", text, re.ASCII) else '"' + text.replace('"', '\\"') + '"'
