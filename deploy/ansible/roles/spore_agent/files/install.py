"""Make a release on a host, from a bundle: a virtual environment with every wheel checked by its hash.

    python3 - BUNDLE RELEASE CURRENT

The host needs nothing but Python: the bundle brings its own pip. What the release in use (`CURRENT`) needs too is not
unpacked again but linked from there, so that an upgrade is one small wheel. `requirements.txt` in a release is written
last: without it the release is not whole.
"""

import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

OURS = "spore-agent=="
LIST = "requirements.txt"


def main(bundle, release, current):
    shutil.rmtree(release, ignore_errors=True)  # what an interrupted installation left
    with tempfile.TemporaryDirectory(dir=bundle.parent) as folder:
        with tarfile.open(bundle) as archive:
            archive.extractall(folder)  # noqa: S202 - made by `make bundle`, sent by root
        install(Path(folder), release, current)
    bundle.unlink()


def install(unpacked, release, current):
    run(python_for(unpacked / "wheels"), "-m", "venv", "--without-pip", release)
    lines = (unpacked / LIST).read_text().splitlines()
    options = []
    if take_over(lines, release, current):
        lines, options = [line for line in lines if line.startswith(OURS)], ["--no-deps", "--force-reinstall"]
    wanted = unpacked / "wanted.txt"
    wanted.write_text("\n".join(lines) + "\n")
    (pip,) = (unpacked / "wheels").glob("pip-*.whl")
    quiet = ["--quiet", "--disable-pip-version-check", "--no-cache-dir", "--no-compile"]
    only = ["--no-index", f"--find-links={unpacked / 'wheels'}", "--require-hashes", f"--requirement={wanted}"]
    run(release / "bin/python3", pip / "pip", "install", *quiet, *options, *only)
    # Side by side, and without the packages' own tests: half of the time that pip would take. Whatever cannot be
    # compiled is not imported either.
    compiling = [release / "bin/python3", "-m", "compileall", "-q", "-j4", "-x", "/site-packages/.*/tests?/"]
    subprocess.run([*compiling, release / "lib"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=False)
    run(release / "bin/spore", "--version")
    for wheel in unpacked.glob("client/*.whl"):  # for the training environments of this host
        shutil.copy(wheel, release)
    shutil.copy(unpacked / LIST, release)


def python_for(wheels):
    """This Python, unless the bundle was made for another that the host has too, where the agent's unit can see it."""
    minors = sorted(set(re.findall(r"-cp3(\d+)-cp3\d+-", " ".join(os.listdir(wheels)))))
    if str(sys.version_info[1]) not in minors:
        places = os.pathsep.join((os.environ.get("PATH", os.defpath), "/usr/local/bin"))
        for path in filter(None, (shutil.which(f"python3.{minor}", path=places) for minor in minors)):
            if Path(path).resolve().parts[1] not in ("root", "home"):
                return path
    return sys.executable


def take_over(lines, release, current):
    """Link all packages of the release in use, if it needs the same and has the same Python."""
    (packages,) = release.glob("lib/python3.*/site-packages")
    theirs = current / packages.relative_to(release)
    before = (current / LIST).read_text().splitlines() if (current / LIST).exists() else []
    if not theirs.is_dir() or others(lines) != others(before):
        return False
    shutil.copytree(theirs, packages, symlinks=True, copy_function=os.link, dirs_exist_ok=True)
    return True


def others(lines):
    return [line for line in lines if not line.startswith(OURS)]


def run(*command):
    done = subprocess.run(
        [str(word) for word in command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
    )
    if done.returncode != 0:
        sys.exit(message(done.stdout.decode()) or f"{command[0]}: exit {done.returncode}\n{done.stdout.decode()}")


def message(said):
    """What to do when the bundle was made for hosts of another kind; empty where something else is wrong."""
    lacking = re.search("No matching distribution found for ([^ \n]+)", said)
    if lacking is None:
        return ""
    python, machine = "{}.{}".format(*sys.version_info), platform.machine()
    return (
        f"the bundle has no {lacking.group(1)} for Python {python} on {machine}: make one with `make bundle "
        f'BUNDLE="--python {python} --platform manylinux_2_28_{machine}"`, and name those of all other hosts there too'
    )


if __name__ == "__main__":
    main(*(Path(path) for path in sys.argv[1:]))
