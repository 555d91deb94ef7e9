"""Helpers for mirror tests: directory trees as dictionaries, and both endpoints in one process."""

import os
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from node.copying.mirror.addresses import Address
from node.copying.mirror.destination import DestinationSync
from node.copying.mirror.endpoint.access import Access, is_ours, login_access
from node.copying.mirror.endpoint.channel import Channel
from node.copying.mirror.endpoint.sender import SyncOptions
from node.copying.mirror.endpoint.service import serve
from node.copying.mirror.endpoint.state import existing_states
from node.copying.mirror.endpoint.tree import Tree
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.paths import ROOT
from tests.support.servers.sshd import Sshd

Files = Mapping[str, bytes | str | None]  # a file's bytes, a symlink's target, or None for a directory


def write(root: Path, files: Files) -> Path:
    for path, content in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        if content is None:
            (root / path).mkdir(exist_ok=True)
        elif isinstance(content, str):
            (root / path).symlink_to(content)
        else:
            (root / path).write_bytes(content)
    return root


def read(root: Path) -> dict[str, bytes | str | None]:
    """Read a tree in the format of `write`. Lists only empty directories, and skips files that vanish."""
    found: dict[str, bytes | str | None] = {}
    for above, folders, files in os.walk(root):
        folders[:] = [name for name in folders if not is_ours(name)]
        for path in (Path(above, name) for name in (*folders, *files)):
            with suppress(OSError):
                if path.is_symlink():
                    found[str(path.relative_to(root))] = os.readlink(path)
                elif path.is_file() or not os.listdir(path):
                    found[str(path.relative_to(root))] = path.read_bytes() if path.is_file() else None
    return found


def everything(root: Path) -> dict[str, bytes | str | None]:
    """Read a tree as a user's program sees it, with all hidden entries."""

    def content(path: Path) -> bytes | str | None:
        return os.readlink(path) if path.is_symlink() else None if path.is_dir() else path.read_bytes()

    return {str(path.relative_to(root)): content(path) for path in root.rglob("*")}


def state_of(destination: Path) -> Path:
    (state,) = existing_states(str(destination))
    return Path(state)


@contextmanager
def far_end(access: Access | None = None, pace: Callable[[int], int] = int) -> Iterator[Channel]:
    near, far = socket.socketpair()

    def run() -> None:
        with far:
            serve(Channel(far.fileno(), far.fileno()), access or login_access())

    thread = threading.Thread(target=run)
    thread.start()
    try:
        with near:
            yield Channel(near.fileno(), near.fileno(), pace)
    finally:
        thread.join()


def mirrored(
    source: Path | Tree, to: Path | str, access: Access | None = None, pace: Callable[[int], int] = int, **options: bool
) -> DestinationSync:
    """Sync the source once."""
    tree = source if isinstance(source, Tree) else Tree(str(source))
    tree.scan()
    how = SyncOptions(**{"mirror": True, "delete": True, **options})
    destination = DestinationSync(tree, tree.only, Address("far", str(to)), how, lambda _: far_end(access, pace))
    destination.scanned.set()
    destination.once()
    return destination


def ssh_command(sshd: Sshd) -> str:
    """Return an `--ssh` value for this server that ignores the user's own configuration."""
    known = sshd.folder / "known_hosts"
    known.write_text(f"[127.0.0.1]:{sshd.port} {sshd.host_key}\n")
    return f"ssh -F /dev/null -p {sshd.port} -i {sshd.key} -oIdentitiesOnly=yes -oUserKnownHostsFile={known}"


def git(root: Path, *arguments: str, given: str = "") -> str:
    command = ["git", "-C", root, "-c", "user.name=t", "-c", "user.email=t@example.org", *arguments]
    return subprocess.run(command, input=given, capture_output=True, text=True, check=True).stdout


def workspace(fleet: LocalFleet, node: str) -> Path:
    return fleet.nodes[node].folder / "workspace"


def until_equal(fleet: LocalFleet, source: Path, *places: Path) -> None:
    fleet.until(lambda: all(read(place) == read(source) for place in places), "all is equal", GENEROUS_SECONDS)


@contextmanager
def live(fleet: LocalFleet, node: str, *arguments: object) -> Iterator[subprocess.Popen[bytes]]:
    """Run `spore mirror` in the foreground. Its output is in `mirror.log` in the cluster's directory."""
    with (fleet.folder / "mirror.log").open("ab") as log:
        command = fleet.command(node, "mirror", *map(str, arguments))
        process = LocalFleet.popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=ROOT)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(GENEROUS_SECONDS)
