"""Builds the lower overlay layer of all test hosts: a minimal Debian or Ubuntu with systemd and sshd.

mmdebstrap builds it from this machine's package sources. It is cached under the hash of its recipe, so a changed recipe
causes a rebuild. The build holds a lock and ends with an atomic rename, so concurrent runs build once and a killed
build never looks complete.
"""

import fcntl
import os
import platform
import shutil
import subprocess
import tempfile
from hashlib import sha256
from pathlib import Path

PACKAGES = (
    "systemd",
    "systemd-sysv",
    "dbus",
    "libpam-systemd",  # login sessions and user units
    "polkitd",  # lets a user delay a shutdown
    "curl",
    "openssh-server",
    "python3",
    "iproute2",
    "ca-certificates",
    "logrotate",
    "rsync",
    "sudo",
)
# Units that are useless in a namespace without devices, consoles or its own clock, and periodic timers.
MASKED = (
    "systemd-udevd.service",
    "systemd-udevd-control.socket",
    "systemd-udevd-kernel.socket",
    "systemd-udev-trigger.service",
    "systemd-modules-load.service",
    "systemd-sysctl.service",
    "systemd-timesyncd.service",
    "systemd-remount-fs.service",
    "systemd-networkd.service",
    "systemd-resolved.service",
    "console-getty.service",
    "getty.target",
    "apt-daily.timer",
    "apt-daily-upgrade.timer",
    "dpkg-db-backup.timer",
    "e2scrub_all.timer",
    "fstrim.timer",
    "logrotate.timer",
    "systemd-tmpfiles-clean.timer",
)
SITECUSTOMIZE = Path(__file__).with_name("sitecustomize.py")
CLEANED = ("var/cache/apt/archives", "var/lib/apt/lists", "usr/share/doc", "usr/share/man", "usr/share/locale")


def suite() -> str:
    """Return this machine's distribution release, whose package mirrors are known to work."""
    return platform.freedesktop_os_release()["VERSION_CODENAME"]


def folder() -> Path:
    """Return the cache path for the current recipe."""
    recipe = (suite(), platform.machine(), PACKAGES, MASKED, CLEANED, SITECUSTOMIZE.read_text())
    cache = Path(os.environ.get("SPORE_FLEET_CACHE") or Path.home() / ".cache" / "spore-fleet")
    return cache / f"base-{sha256(repr(recipe).encode()).hexdigest()[:16]}"


def root() -> Path:
    """Return the base root, building it first if it is missing (about a minute)."""
    place = folder()
    place.parent.mkdir(parents=True, exist_ok=True)
    with (place.parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for old in place.parent.glob("base-*"):
            if old != place:
                shutil.rmtree(old)
        if not place.exists():
            _make(place)
    return place


def _make(place: Path) -> None:
    for left in place.parent.glob("making-*"):
        shutil.rmtree(left)
    making = Path(tempfile.mkdtemp(prefix="making-", dir=place.parent))
    made = making / "root"
    subprocess.run(
        ["mmdebstrap", "--quiet", "--mode=root", "--variant=minbase", f"--include={','.join(PACKAGES)}"]
        + [f"--aptopt={line}" for line in _apt_options()]
        + ["--dpkgopt=path-exclude=/usr/share/doc/*", suite(), str(made), *_sources()],
        check=True,
    )
    for cleaned in CLEANED:
        shutil.rmtree(made / cleaned, ignore_errors=True)
        (made / cleaned).mkdir(parents=True)
    for unit in MASKED:
        (made / "etc/systemd/system" / unit).unlink(missing_ok=True)
        (made / "etc/systemd/system" / unit).symlink_to("/dev/null")
    for key in (made / "etc/ssh").glob("ssh_host_*"):
        key.unlink()  # every host generates its own
    for library in (made / "usr/lib").glob("python3.*"):
        # Debian's file is a symlink into /etc, which would resolve to this machine's /etc.
        (library / SITECUSTOMIZE.name).unlink(missing_ok=True)
        shutil.copy(SITECUSTOMIZE, library)
    (made / "etc/systemd/journald.conf.d").mkdir()
    (made / "etc/systemd/journald.conf.d/test.conf").write_text("[Journal]\nRateLimitBurst=0\n")
    made.rename(place)
    making.rmdir()


def _sources() -> list[str]:
    """Return this machine's apt source files. If there are none, mmdebstrap uses its defaults."""
    found = [Path("/etc/apt/sources.list"), *sorted(Path("/etc/apt/sources.list.d").glob("*"))]
    names = ("debian.sources", "ubuntu.sources", "sources.list")
    return [str(path) for path in found if path.name in names and path.is_file() and path.stat().st_size]


def _apt_options() -> list[str]:
    """Return this machine's apt options for proxies, certificates and date checks."""
    dump = subprocess.run(["apt-config", "dump"], check=True, capture_output=True, text=True).stdout
    return [line for line in dump.splitlines() if line.startswith(("Acquire::Check-", "Acquire::http"))]


if __name__ == "__main__":
    print(root())
