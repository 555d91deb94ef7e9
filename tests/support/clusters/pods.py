"""Containers as providers rent them: the built bundle, an unprivileged user, Linux 5.4's calls and a network volume."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.clusters.rented import SPORE, Machine
from tests.support.disks.network_volume import network_volume
from tests.support.programs import old_kernel

# Besides spore's variables, a pod inherits only those that keep the clouds' libraries from their metadata addresses.
INHERITED = ("SPORE_", "AWS_EC2_", "NO_GCE_", "GCE_METADATA_", "AZURE_TOKEN_", "AZURE_POD_")


@contextmanager
def public_directory() -> Iterator[Path]:
    """Yield a directory that a pod's user can reach. `tmp_path` is private, and TMPDIR may be."""
    with tempfile.TemporaryDirectory(prefix="spore-pods-", dir="/tmp") as name:
        os.chmod(name, 0o755)
        yield Path(name)


class Pod(Machine):
    """`disk` is the home directory, and the volume is mounted at the parent of `outputs`.

    `bundle` is an unpacked bundle. Without it, the pod has spore only after `paste`.
    """

    def __init__(self, disk: Path, quota_bytes: int, bundle: Path | None = None) -> None:
        super().__init__(disk)
        os.chown(disk, old_kernel.USER, old_kernel.USER)
        self.data = disk / ".spore"
        self.volume = self.cwd = self.outputs.parent
        self.bundle = bundle or disk / ".local/share/spore/current"
        self.env = {name: value for name, value in self.env.items() if name.startswith(INHERITED)}
        self.env |= {"HOME": str(disk), "PATH": "/usr/bin:/bin"}
        del self.env["SPORE_DIR"]
        self._mount = ExitStack()
        self._mount.enter_context(network_volume(self.volume, quota_bytes))

    def script(self, path: str) -> list[str]:
        """The pod's user may be unable to read the checkout and its Python."""
        copy = shutil.copy(path, self.disk)
        os.chmod(copy, 0o644)
        return [str(self.bundle / "libexec/python"), "-S", copy]

    def paste(self, line: str) -> Pod:
        """Start a shell line with an empty log."""
        self._log.write_text("")
        self.process = self._spawn(["/bin/sh", "-c", line], self._log)
        return self

    def destroy(self) -> None:
        self.kill()
        self._mount.close()
        super().destroy()

    def _spawn(self, command: Sequence[str], log: Path) -> subprocess.Popen[bytes]:
        if command[: len(SPORE)] == SPORE:
            command = [str(self.bundle / "bin/spore"), *command[len(SPORE) :]]
        log.touch()
        os.chown(log, old_kernel.USER, old_kernel.USER)
        return super()._spawn([*old_kernel.PREFIX, *command], log)
