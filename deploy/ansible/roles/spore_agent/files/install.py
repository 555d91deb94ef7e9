"""Install a release from a bundle. Ansible sends this script to the hosts, so it must run on old versions of Python 3.

    python3 - BUNDLE RELEASE CURRENT     install into the directory RELEASE
    python3 - BUNDLE                     print the name of the release

The bundle includes Python, and is only unpacked. The older kind has wheels and pip, which are installed into a new
virtual environment with their hashes verified. Its unchanged dependencies are hard-linked from the release in use
(`CURRENT`). For both kinds, `requirements.txt` is written last and marks the release as complete.
"""

import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zlib
from contextlib import suppress
from pathlib import Path

OURS = "spore-agent=="
LIST = "requirements.txt"
REBUILD = "`make bundle` builds one that includes Python"
UNREADABLE = (OSError, EOFError, tarfile.TarError, zlib.error)
PYTHON_MINORS = (11, 12, 13, 14)  # for the older kind of bundle


def release_name(bundle):
    """Return the name in the first member. Bundles up to 0.5.0 and the older kind have it only in their file name."""
    with suppress(*UNREADABLE), tarfile.open(bundle) as archive:  # the installation reports a damaged archive
        first = archive.next()
        if first and first.name == "release":
            return archive.extractfile(first).read().decode()
    return re.sub(r"^spore-(.+?)(-linux-\w+)?\.tar\.gz$", r"\1", bundle.name)


def main(bundle, release, current):
    os.umask(0o022)  # every user runs the release, whatever root's umask is
    with tempfile.TemporaryDirectory(dir=release.parent) as folder:
        unpacked = Path(folder, "bundle")
        unpack(bundle, unpacked)
        if (unpacked / "bin/spore").exists():
            install_tree(unpacked, release)
        elif (unpacked / "wheels").exists():
            install_wheels(unpacked, release, current)
        else:
            sys.exit("the archive is not a bundle of spore: build one with `make bundle`")


def unpack(bundle, folder):
    try:
        with tarfile.open(bundle) as archive:
            archive.extractall(folder)  # noqa: S202 - made by `make bundle`, sent by root
            archive.fileobj.read()  # gzip verifies its checksum only at the end
    except UNREADABLE as error:
        sys.exit(f"the bundle cannot be unpacked: {error}")
    finally:
        bundle.unlink()


def install_tree(unpacked, release):
    machine, libc = platform.machine(), " ".join(platform.libc_ver())
    advice = f"the bundle does not run on this host ({machine}, {libc}): it needs glibc 2.28 or later, and must be"
    run("sh", unpacked / "bin/spore", "--version", advice=f"{advice} built with `make bundle MACHINES={machine}`")
    if not release.exists():  # the line of `spore invite` may have installed it, also with an atomic rename
        run("sync", "-f", unpacked)
        unpacked.rename(release)
    for wheel in release.glob("client/*.whl"):
        shutil.copy(wheel, release)
    (release / LIST).touch()


def install_wheels(unpacked, release, current):
    shutil.rmtree(release, ignore_errors=True)  # leftovers of an interrupted installation
    python = python_for(unpacked / "wheels")
    run(python, "-m", "venv", "--without-pip", release, advice=f"this bundle needs Python's module venv: {REBUILD}")
    lines = (unpacked / LIST).read_text().splitlines()
    options = []
    if link_packages(lines, release, current):
        lines, options = [line for line in lines if line.startswith(OURS)], ["--no-deps", "--force-reinstall"]
    wanted = unpacked / "wanted.txt"
    wanted.write_text("\n".join(lines) + "\n")
    (pip,) = (unpacked / "wheels").glob("pip-*.whl")
    quiet = ["--quiet", "--disable-pip-version-check", "--no-cache-dir", "--no-compile"]
    only = ["--no-index", f"--find-links={unpacked / 'wheels'}", "--require-hashes", f"--requirement={wanted}"]
    run(release / "bin/python3", pip / "pip", "install", *quiet, *options, *only)
    # Compiling in parallel and skipping the packages' tests takes half as long as pip would. Errors are ignored,
    # because files that do not compile are never imported.
    compiling = [release / "bin/python3", "-m", "compileall", "-q", "-j4", "-x", "/site-packages/.*/tests?/"]
    subprocess.run([*compiling, release / "lib"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=False)
    run(release / "bin/spore", "--version")
    for wheel in unpacked.glob("client/*.whl"):  # for the training environments of this host
        shutil.copy(wheel, release)
    shutil.copy(unpacked / LIST, release)


def python_for(wheels):
    """Return this Python, or another installed one that matches the wheels and is outside the home directories."""
    built_for = re.findall(r"-cp3(\d+)-cp3\d+-", " ".join(os.listdir(wheels)))
    minors = sorted(set(map(int, built_for))) or PYTHON_MINORS
    if sys.version_info[1] not in minors:
        search_path = os.pathsep.join((os.environ.get("PATH", os.defpath), "/usr/local/bin"))
        for path in filter(None, (shutil.which(f"python3.{minor}", path=search_path) for minor in minors)):
            private = Path(path).resolve().parts[1] in ("root", "home")
            if not private and subprocess.call([path, "-c", "import venv"], stderr=subprocess.DEVNULL) == 0:
                return path
    if sys.version_info[1] < PYTHON_MINORS[0]:
        sys.exit(f"this bundle needs Python 3.{minors[0]}, and the host has {platform.python_version()}: {REBUILD}")
    return sys.executable


def link_packages(lines, release, current):
    """Hard-link the current release's packages if its Python and dependencies match. Return whether they did."""
    (packages,) = release.glob("lib/python3.*/site-packages")
    theirs = current / packages.relative_to(release)
    before = (current / LIST).read_text().splitlines() if (current / LIST).exists() else []
    if not theirs.is_dir() or dependencies(lines) != dependencies(before):
        return False
    shutil.copytree(theirs, packages, symlinks=True, copy_function=os.link, dirs_exist_ok=True)
    return True


def dependencies(lines):
    return [line for line in lines if not line.startswith(OURS)]


def run(*command, advice=""):
    done = subprocess.run(
        [str(word) for word in command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
    )
    if done.returncode != 0:
        said = done.stdout.decode(errors="replace")
        summary = advice or f"{command[0]}: exit {done.returncode}"
        sys.exit(message(said) or f"{summary}\n{said}")


def message(said):
    """Return advice if pip's output shows that the bundle was built for another platform or Python, otherwise ""."""
    missing = re.search("No matching distribution found for ([^ \n]+)", said)
    if missing is None:
        return ""
    python, machine = "{}.{}".format(*sys.version_info), platform.machine()
    return (
        f"the bundle has no {missing.group(1)} for Python {python} on {machine}: "
        f"`make bundle MACHINES={machine}` builds one that includes Python"
    )


if __name__ == "__main__":
    given, *folders = map(Path, sys.argv[1:])
    if folders:
        main(given, *folders)
    else:
        print(release_name(given))
