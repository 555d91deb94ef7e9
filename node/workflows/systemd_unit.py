"""The systemd unit of `spore service`: what is said in it, for whom, and where it lies.

It starts, watches, limits and stops the agent as the unit of the Ansible role does; a test compares the two. It leaves
out that one's sandbox: this agent runs as the user who made its folder, and must reach what it reached when that user
started it by hand.
"""

from __future__ import annotations

import math
import os
import pwd
import re
from dataclasses import dataclass, replace
from pathlib import Path

from node.ipc.errors import EXIT_USAGE, CommandError

MARK = "# Written by `spore service install` for "
STOP_MARGIN_SECONDS = 30  # beyond the last flush, as `spore_agent_stop_margin_seconds`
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
TasksMax=512
LimitNOFILE=65536
LimitCORE=0"""
# What only the system's manager can grant, or wait for.
SYSTEM_ORDER = "Wants=network-online.target\nAfter=network-online.target nss-lookup.target time-sync.target"
SYSTEM_RIGHTS = "OOMScoreAdjust=-250\nAmbientCapabilities=CAP_LEASE"


@dataclass(frozen=True, slots=True)
class Unit:
    """One unit by its name, of the system or of the user who asks."""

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
        """What `systemctl` and `journalctl` are told first."""
        return [] if self.system else ["--user"]

    def made_for(self) -> Path | None:
        """The folder for which `spore service` wrote it. None where there is no such file. Raises CommandError where
        somebody else wrote it."""
        if not os.path.lexists(self.path):
            return None
        first = self.path.read_text(errors="replace").partition("\n")[0] if self.path.is_file() else ""
        if not first.startswith(MARK):
            raise CommandError(
                f"{self.path} was not written by `spore service`, and stays; use what made it, or another --name",
                EXIT_USAGE,
            )
        return Path(first.removeprefix(MARK))

    def text(self, directory: Path, command: list[str]) -> str:
        """For the node in this folder, by an absolute path. Raises CommandError."""
        from node.config import ConfigError
        from node.config.errors import StartupError
        from node.config.local_host import root_of
        from node.pki.identity import IdentityError
        from node.pki.load_node import load_node

        try:
            identity, fleet = load_node(directory)
            host = fleet.host(identity.node)
            if self.system and host.root:  # `~` is the home directory of the unit's user, not of the installing one
                host = replace(host, root=re.sub(r"^~(?=/|$)", f"~{_owner(directory)}", host.root))
            root = root_of(host, directory)
        except (ConfigError, IdentityError, StartupError) as error:
            raise CommandError(str(error), EXIT_USAGE) from error
        node = identity.node
        mounts = " ".join(_word(str(path)) for path in (directory, root))
        start = " ".join(_word(word).replace("$", "$$") for word in [*command, "agent", str(directory)])
        lines = [
            f"{MARK}{directory}",
            f"# `systemctl {' '.join([*self.scope, 'edit', self.name])}` makes changes that the next install keeps.",
            "[Unit]",
            f"Description=spore agent of {node} in {fleet.cluster}",
            *([SYSTEM_ORDER, f"RequiresMountsFor={mounts}"] if self.system else []),
            "StartLimitIntervalSec=0",
            "\n[Service]",
            *([f"User={_owner(directory)}", SYSTEM_RIGHTS] if self.system else []),
            f"EnvironmentFile=-{str(self.environment).replace('%', '%%')}",
            f"ExecStart={start}",
            f"TimeoutStopSec={math.ceil(fleet.flush_seconds(node) + STOP_MARGIN_SECONDS)}",
            RUNNING,
            "\n[Install]",
            f"WantedBy={'multi-user' if self.system else 'default'}.target",
        ]
        return "\n".join(lines) + "\n"


def _config() -> Path:
    return Path(os.path.expanduser(os.environ.get("XDG_CONFIG_HOME") or "~/.config"))


def _owner(directory: Path) -> str:
    user = directory.stat().st_uid
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)


def _word(text: str) -> str:
    """As one word of a unit (systemd.syntax(7), "Quoting"; systemd.unit(5), "Specifiers")."""
    if not text.isprintable() or "\\" in text:  # at the end of a line, a comment's too, it would join the next
        raise CommandError(f"{text!a} cannot stand in a unit; use a folder with a plainer name", EXIT_USAGE)
    text = text.replace("%", "%%")
    return text if re.fullmatch(r"[\w./+-]+", text, re.ASCII) else '"' + text.replace('"', '\\"') + '"'
