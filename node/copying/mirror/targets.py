"""Named targets of `spore send`: `targets` in the hosts file, and those of HPC Sweep Manager (sync/config.py)."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet
from node.copying.mirror.addresses import Address, read_address
from node.copying.mirror.errors import MirrorError
from node.copying.mirror.task_files import first_document, flag, number, section
from node.peers.transports.ssh import reach
from protocol.errors import Code
from protocol.fleet import Host, Target
from storage import presence

HSM_FILES = (".hsm/sync_config.yaml", "sweeps/sync_config.yaml")


class Recipient(NamedTuple):
    """A named destination of `spore send`: its address, and the defaults for which files it receives."""

    name: str
    address: Address  # of the remote project directory
    paths: Mapping[str, str]
    metadata: bool = True
    runs: bool = True
    latest_only: bool = False
    depth_max: int = 0  # for a sweep's own files; 0 is unlimited

    def place_of(self, folder: str) -> Address:
        """Return the remote address of a project directory."""
        first, _, rest = folder.partition("/")
        parts = (self.paths[first], rest) if first in self.paths else (self.address.path, folder)
        return self.address._replace(path=os.path.join(*parts))


def recipient_of(name: str, target: Target, directory: Path, command: tuple[str, ...] = ("ssh",)) -> Recipient:
    return Recipient(name, _address_of(name, target, directory, command), target.paths)


def _address_of(name: str, target: Target, directory: Path, command: tuple[str, ...]) -> Address:
    """Build a configured target's address. The user's SSH configuration applies too, unless a host key is pinned."""
    ssh = target.ssh
    if ssh is None:
        return Address(target.node or "", target.path)
    login = f"{ssh.user}@{ssh.host}" if ssh.user else str(ssh.host)
    if ssh.host_key:
        try:
            pinned = reach(Host(name, ssh=ssh), directory.absolute())
        except ValueError as error:
            raise MirrorError(f"the target {name} cannot be reached: {error}", Code.INVALID_CONFIG) from None
        return Address(login, target.path, command, pinned)
    port = ("-p", str(ssh.port)) if ssh.port != 22 else ()
    key = ("-i", str(directory / Path(ssh.key).expanduser())) if ssh.key else ()
    return Address(login, target.path, (*command, *port, *key))


def recipients(names: Sequence[str], directory: Path, project: Path, ssh: tuple[str, ...]) -> list[Recipient]:
    """Resolve target names. The project's file overrides the hosts file, and a name with a colon is an address."""
    file = next((project / each for each in HSM_FILES if presence.is_file(project / each)), None)
    hsm = first_document(file) if file else {}
    own = section(hsm.get("sync_targets"), f"{file}, sync_targets")
    try:
        fleets = load_fleet(directory).targets if os.path.exists(directory / HOSTS_FILE_NAME) else {}
    except ConfigError as error:
        raise MirrorError(str(error), error.code) from None
    found = []
    for typed in dict.fromkeys(names or [str(hsm.get("default_target") or "")]):
        name = typed.strip().lower()
        if ":" in typed:
            found.append(Recipient(typed, read_address(typed, ssh), {}))
            if found[-1].address.is_glob:
                raise MirrorError(f"{typed} may match several nodes; pass --to once for each")
        elif file and name in own:
            found.append(_of_hsm(name, own[name], file, ssh))
        elif name in fleets:
            found.append(recipient_of(name, fleets[name], directory, ssh))
        else:
            known = ", ".join(sorted({*own, *fleets})) or "none; add `targets` to the hosts file"
            problem = f"there is no target {typed}" if typed else "pass --to TARGET"
            raise MirrorError(f"{problem}; known targets: {known}")
    return found


def _of_hsm(name: str, content: object, file: Path, ssh: tuple[str, ...]) -> Recipient:
    entry = section(content, f"{file}, {name}")
    paths = {key: str(path).strip() for key, path in section(entry.get("paths"), f"{file}, paths").items() if path}
    options = section(entry.get("options"), f"{file}, options")
    if not (entry.get("host") and "sweeps" in paths and "wandb" in paths):
        raise MirrorError(f"{file}: the target {name} needs `host`, and `sweeps` and `wandb` under `paths`")
    root = paths.pop("project_root", os.path.dirname(paths["sweeps"].rstrip("/")))
    address = read_address(f"{str(entry.get('user') or '').strip()}@{str(entry['host']).strip()}:{root}", ssh)
    keys = ("sync_sweep_metadata", "sync_wandb_runs", "latest_only")
    metadata, runs, latest = (flag(options, key, file) for key in keys)
    depth = number(options, "max_depth", file, default=0 if "max_depth" in options else 1)
    return Recipient(name, address, paths, metadata, runs, latest, int(depth))
