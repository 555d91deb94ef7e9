"""Install a release from a bundle. Ansible sends this script to the hosts, so it must run on old versions of Python 3.

    python3 - BUNDLE RELEASE     install into the directory RELEASE
    python3 - BUNDLE             print the name of the release

The bundle includes Python, and is only unpacked. An empty `requirements.txt` is written last, and marks the release as
complete.
"""

import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zlib
from pathlib import Path

COMPLETE_MARK = "requirements.txt"
NOT_A_BUNDLE = "the archive is not a bundle of spore: build one with `make bundle`"


def release_name(bundle):
    """Return the name in the first member."""
    with tarfile.open(bundle) as archive:
        first = archive.next()
        if first is None or first.name != "release":
            sys.exit(NOT_A_BUNDLE)
        return archive.extractfile(first).read().decode()


def install(bundle, release):
    os.umask(0o022)  # every user runs the release, whatever root's umask is
    with tempfile.TemporaryDirectory(dir=release.parent) as folder:
        unpacked = Path(folder, "bundle")
        unpack(bundle, unpacked)
        if not (unpacked / "bin/spore").exists():
            sys.exit(NOT_A_BUNDLE)
        machine, libc = platform.machine(), " ".join(platform.libc_ver())
        advice = f"the bundle does not run on this host ({machine}, {libc}): it needs glibc 2.28 or later, and must be"
        run("sh", unpacked / "bin/spore", "--version", advice=f"{advice} built with `make bundle MACHINES={machine}`")
        if not release.exists():  # the line of `spore invite` may have installed it, also with an atomic rename
            run("sync", "-f", unpacked)
            unpacked.rename(release)
    for wheel in release.glob("client/*.whl"):  # for the training environments of this host
        shutil.copy(wheel, release)
    (release / COMPLETE_MARK).touch()


def unpack(bundle, folder):
    try:
        with tarfile.open(bundle) as archive:
            archive.extractall(folder)  # noqa: S202 - made by `make bundle`, sent by root
            archive.fileobj.read()  # gzip verifies its checksum only at the end
    finally:
        bundle.unlink()


def run(*command, advice=""):
    done = subprocess.run(
        [str(word) for word in command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
    )
    if done.returncode != 0:
        summary = advice or f"{command[0]}: exit {done.returncode}"
        sys.exit(f"{summary}\n{done.stdout.decode(errors='replace')}")


if __name__ == "__main__":
    given, *folders = map(Path, sys.argv[1:])
    try:
        if folders:
            install(given, *folders)
        else:
            print(release_name(given))
    except (OSError, EOFError, tarfile.TarError, zlib.error) as error:
        sys.exit(f"the bundle cannot be unpacked: {error}")
