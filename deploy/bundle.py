"""Collect the agent's wheel, all dependencies and their hashes, from which standalone.py builds the bundle.

The result is also the older kind of bundle, which installs on hosts that have Python 3.11 or later.

    python deploy/bundle.py [--python 3.11 …] [--platform manylinux_2_28_x86_64 …] [--wheels FOLDER]

The result is `dist/spore-<version>-<hash>.tar.gz`. It contains `wheels/`, including pip itself, and a
`requirements.txt` for `--require-hashes`. `dist/spore-bundle.tar.gz` links to the newest bundle. The hash covers the
wheels, so equal contents get the same name. Without options, the bundle targets this machine's Python and platform.

`client/` contains the Python client's wheel for training environments. It is not installed with the agent.
"""

from __future__ import annotations

import argparse
import gzip
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Sequence
from hashlib import sha256
from itertools import product
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
NEWEST = "spore-bundle.tar.gz"
OLDEST_GLIBC_MINOR = 17  # `manylinux2014`; older wheels do not exist for the supported Python versions
PACKAGES = ("protocol", "storage", "node", "simulations")


def main() -> None:
    parser = argparse.ArgumentParser(description="build the bundle for hosts without internet")
    parser.add_argument("--python", action="append", default=[], help="a target Python version, such as 3.11")
    parser.add_argument("--platform", action="append", default=[], help="a target platform, as a pip platform tag")
    parser.add_argument("--out", type=Path, default=ROOT / "dist")
    parser.add_argument("--wheels", type=Path, help="take dependencies from this directory, not from an index")
    parser.add_argument("--source", type=Path, default=ROOT, help="the project to build")
    options = parser.parse_args()
    print(build(options.source, options.out, options.python, options.platform, options.wheels))


def build(
    source: Path, out: Path, pythons: Sequence[str] = (), platforms: Sequence[str] = (), links: Path | None = None
) -> Path:
    """Build the bundle and return its path."""
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=out) as folder:
        wheels = Path(folder) / "wheels"
        ours = _our_wheel(source, Path(folder) / "ours")
        for python, platform in product(pythons or [""], platforms or [""]):
            _download(ours, wheels, python, platform, links)
        shutil.copy(ours, wheels)  # replaces the copy that pip made while resolving
        hashes = _hashes(sorted(wheels.iterdir()))
        _pip("download", "--only-binary=:all:", "--no-deps", "--dest", str(wheels), *_from(links), "pip")
        clients = _client_wheels(source, Path(folder))
        release = f"{ours.name.split('-')[1]}-{_hash(hashes | _hashes(clients))}"
        (Path(folder) / "requirements.txt").write_text(requirements(hashes))
        bundle = out / f"spore-{release}.tar.gz"
        _pack(Path(folder), bundle)
    newest = out / NEWEST
    newest.unlink(missing_ok=True)
    newest.symlink_to(bundle.name)
    return bundle


def _our_wheel(source: Path, folder: Path) -> Path:
    """Build the agent's wheel from a copy of the source, so that leftovers of earlier builds stay out of it."""
    copy = folder / "source"
    for package in PACKAGES:
        shutil.copytree(source / package, copy / package, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("spore_command.py", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(source / name, copy)
    _pip("wheel", "--no-deps", "--wheel-dir", str(folder), str(copy))
    (wheel,) = folder.glob("spore_agent-*.whl")
    return wheel


def _client_wheels(source: Path, folder: Path) -> list[Path]:
    """Build the client's wheel from a copy in which symlinks are resolved. The first release has no client."""
    if (source / "client").is_dir():
        copy = folder / "ours" / "client"
        shutil.copytree(source / "client", copy, ignore=shutil.ignore_patterns("__pycache__", "build", "*.egg-info"))
        (folder / "client").mkdir()
        _pip("wheel", "--no-deps", "--wheel-dir", str(folder / "client"), str(copy))
    return sorted(folder.glob("client/*.whl"))


def _hashes(wheels: Sequence[Path]) -> dict[str, str]:
    return {path.name: sha256(path.read_bytes()).hexdigest() for path in wheels}


def _download(ours: Path, wheels: Path, python: str, platform: str, links: Path | None) -> None:
    """Download the agent's dependencies for one Python and one platform.

    The versions resolved for the first target constrain the later ones, so that all hosts get the same versions.
    """
    target = ["--python-version", python, "--implementation", "cp"] if python else []
    target += [word for fitting in compatible(platform) for word in ("--platform", fitting)]
    found = wheels.parent / "found.txt"
    found.write_text("".join(f"{'=='.join(path.name.split('-')[:2])}\n" for path in sorted(wheels.glob("*.whl"))))
    _pip(
        *("download", "--only-binary=:all:", "--dest", str(wheels), "--constraint", str(found)),
        *(*target, *_from(links), str(ours)),
    )


def compatible(platform: str) -> list[str]:
    """List the platform tags that run on `platform`, including older glibc versions, because pip only compares
    names.
    """
    named = re.fullmatch(r"manylinux_2_(\d+)_(\w+)", platform)
    if named is None:
        return [platform] if platform else []
    minor, machine = int(named[1]), named[2]
    older = [f"manylinux_2_{number}_{machine}" for number in range(minor, OLDEST_GLIBC_MINOR - 1, -1)]
    return [*older, f"manylinux2014_{machine}"]


def _from(links: Path | None) -> list[str]:
    return ["--no-index", "--find-links", str(links)] if links else []


def _pip(*arguments: str) -> None:
    command = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", *arguments]
    # For reproducible wheels, give every entry the earliest timestamp that a zip file can hold.
    env = {**os.environ, "SOURCE_DATE_EPOCH": "315532800"}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=env)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(command)}: exit {done.returncode}\n{done.stdout}{done.stderr}")


def requirements(hashes: dict[str, str]) -> str:
    """Return `requirements.txt`: one line per distribution, with its version and the hashes of all its wheels."""
    found: dict[str, list[str]] = {}
    for name, digest in sorted(hashes.items()):
        distribution, version = name.split("-")[:2]
        line = f"{re.sub('[-_.]+', '-', distribution).lower()}=={version}"
        found.setdefault(line, []).append(f"--hash=sha256:{digest}")
    return "".join(f"{line} {' '.join(listed)}\n" for line, listed in found.items())


def _hash(hashes: dict[str, str]) -> str:
    """Hash the contents of the wheels. Ten digits are enough to tell a cluster's few releases apart."""
    return sha256(requirements(hashes).encode()).hexdigest()[:10]


def _pack(folder: Path, bundle: Path) -> None:
    """Write a reproducible archive without owners or times. It is not compressed, because wheels already are."""
    making = bundle.with_suffix(".making")
    with (
        making.open("wb") as raw,
        gzip.GzipFile("", "wb", 0, raw, mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w") as archive,
    ):
        for path in [folder / "requirements.txt", *sorted(folder.glob("wheels/*")), *folder.glob("client/*.whl")]:
            archive.add(path, str(path.relative_to(folder)), filter=_without_owner)
    making.rename(bundle)


def _without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = entry.mtime = 0
    entry.uname = entry.gname = "root"
    entry.mode = 0o644
    return entry


if __name__ == "__main__":
    main()
