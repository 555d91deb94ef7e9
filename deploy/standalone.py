# /// script
# requires-python = ">=3.15"
# dependencies = ["py-rattler>=0.30,<0.31"]
# ///
"""Build the bundle: spore with its own Python from conda-forge, for Linux with glibc 2.28 or later.

    uv run deploy/standalone.py [--machine x86_64 …] [--out FOLDER] [--link]

The result is `spore-<version>-<hash>-linux-<machine>.tar.gz`, by default in `bundles/` of this machine's data
directory, where `spore invite` finds it. Unpacked anywhere, `bin/spore` runs without root or a system Python. `bin/`
has nothing else, so it can be on a trainer's PATH. `client/` has the Python client's wheel for training environments.
The libraries have the versions in requirements-dev.txt.
The first member, `release`, contains `<version>-<hash>`, so that the archive can be renamed.
"""

import argparse
import asyncio
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from hashlib import sha256
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PYTHON = "3.15"
CONSTRAINTS = ROOT / "requirements-dev.txt"  # the versions that the tests use
GLIBC_MINOR = 28  # Debian 10, Ubuntu 20.04 and RHEL 8 have glibc 2.28
OLDEST_GLIBC_MINOR = 17  # `manylinux2014`; older wheels do not exist for this Python
EARLIEST_ZIP_TIME = 315532800  # 1980
AGENT_PACKAGES = ("protocol", "storage", "node", "simulations")
AGENT_FILES = ("spore_command.py", "pyproject.toml", "README.md", "LICENSE")
MACHINES = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}  # `uname -m`, and conda's name for it
LIBRARY = f"lib/python{PYTHON}"
PACKAGES = f"{LIBRARY}/site-packages"
UNUSED_MODULES = (
    *("site-packages", "__pycache__", "config-*", "test", "ensurepip", "venv", "lib2to3", "pydoc_data", "idlelib"),
    *("tkinter", "turtledemo", "_tkinter.*", "_test*", "_xx*", "xx*", "_ctypes_test.*", "nis.*"),
)
AWS_SERVICES = ("s3", "signin", "sso", "sso-oidc", "sts")  # S3, and the issuers of its credentials

# `-I` makes Python ignore the user's PYTHON variables and packages. The launcher sets no variable, because the trainer
# would inherit it.
LAUNCHER = """#!/bin/sh
set -- "$(readlink -f "$0")" "$0" "$@"
exec "${1%/bin/spore}/libexec/python" -I "${1%/bin/spore}/libexec/main.py" "$@"
"""
MAIN = '''"""Starts spore for `bin/spore`, whose arguments are its real path, its own name, and the user's."""

import os
import sys

import spore_command

del sys.argv[:2]

# In the C locale, Python sets LC_CTYPE for itself and its children (PEP 538).
original = os.environb
if os.path.exists("/proc/self/environ"):  # the chroot in which an image is built may lack it
    with open("/proc/self/environ", "rb") as file:
        original = dict(each.partition(b"=")[::2] for each in file.read().split(b"\\0"))
if b"LC_CTYPE" in original:
    os.environb[b"LC_CTYPE"] = original[b"LC_CTYPE"]
else:
    os.environb.pop(b"LC_CTYPE", None)

spore_command.main()
'''


def main() -> None:
    data = Path(os.environ.get("SPORE_DIR") or Path.home() / ".spore")
    parser = argparse.ArgumentParser(description="build the bundle for machines without Python")
    parser.add_argument("--machine", action="append", choices=MACHINES, help="a target (default: x86_64)")
    parser.add_argument("--out", type=Path, help=f"the directory for the bundle (default: {data / 'bundles'})")
    parser.add_argument("--link", action="store_true", help="add the symlinks spore-bundle[-MACHINE].tar.gz")
    options = parser.parse_args()
    if options.out is None:
        data.mkdir(mode=0o700, parents=True, exist_ok=True)
    machines = options.machine or ["x86_64"]
    for machine in machines:
        bundle = build(machine, options.out or data / "bundles")
        print(bundle)
        if options.link:
            _link(bundle, f"spore-bundle-{machine}.tar.gz")
            if machine == machines[0]:
                _link(bundle, "spore-bundle.tar.gz")


def _link(bundle: Path, name: str) -> None:
    link = bundle.with_name(name)
    link.unlink(missing_ok=True)
    link.symlink_to(bundle.name)


def build(machine: str, out: Path) -> Path:
    """Build the bundle for one machine type, and return its path."""
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="spore-standalone-") as name:
        work = Path(name).resolve()
        tree, native = work / "tree", platform.machine()
        _progress(1, "downloading Python from conda-forge")
        for each in {machine, native}:
            asyncio.run(_install_python(MACHINES[each], work / each))
        python = work / native / "bin/python"  # its bytecode is the same for all machine types
        _copy_python(work / machine, tree)
        if machine == native and shutil.which("strip"):  # two thirds of the interpreter are debugging symbols
            _run("strip", "--strip-debug", tree / "libexec/python")
        _progress(2, "building spore and downloading its dependencies")
        agent, client = build_wheels(python, work / "wheels")
        install_spore(python, machine, agent, tree)
        (tree / "client").mkdir()
        shutil.copy(client, tree / "client")
        _progress(3, "copying libraries and compiling")
        _copy_libraries(work / machine, tree)
        _erase_prefix(work / machine, tree)
        # These caches stay valid whatever times the files get when they are unpacked.
        caching = ("-q", "-f", "-j", "0", "--invalidation-mode", "unchecked-hash", "-s", tree)
        _run(python, "-W", "ignore", "-m", "compileall", *caching, tree / LIBRARY)
        (tree / "libexec/main.py").write_text(MAIN)
        (tree / "bin").mkdir()
        (tree / "bin/spore").write_text(LAUNCHER)
        (tree / "bin/spore").chmod(0o755)
        if machine == native:
            sdks = "azure.identity, google.auth, node.objectstore.azure, node.objectstore.gcs"
            modules = f"compression.zstd, node.agent.daemon, node.cli.app, numpy, {sdks}"
            _run(tree / "libexec/python", "-I", "-c", f"import {modules}")
        _progress(4, "writing the archive")
        return _pack(tree, _release_name(agent, client, tree, work / native), machine, out)


def _progress(step: int, action: str) -> None:
    print(f"[{step}/4] {action}", file=sys.stderr)


async def _install_python(subdir: str, prefix: Path) -> None:
    """Create a conda environment. The API is described at https://conda.github.io/rattler/py-rattler/."""
    import rattler

    system = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0"))
        for name, version in (("__glibc", f"2.{GLIBC_MINOR}"), ("__unix", "0"))
    ]
    specs = [f"python={PYTHON}", "pip"]
    records = await rattler.solve(["conda-forge"], specs, platforms=[subdir, "noarch"], virtual_packages=system)
    await rattler.install(records, prefix, platform=rattler.Subdir(subdir), show_progress=False)


def _copy_python(prefix: Path, tree: Path) -> None:
    shutil.copytree(prefix / LIBRARY, tree / LIBRARY, ignore=shutil.ignore_patterns(*UNUSED_MODULES))
    (tree / "libexec").mkdir()
    shutil.copy(prefix / "bin/python", tree / "libexec/python")


def build_wheels(python: Path, work: Path) -> tuple[Path, Path]:
    """Build the agent's and the client's wheel from copies, which leave out the leftovers of earlier builds."""
    leftovers = shutil.ignore_patterns("__pycache__", "*.egg-info")
    for package in AGENT_PACKAGES:
        shutil.copytree(ROOT / package, work / "agent" / package, ignore=leftovers)
    for name in AGENT_FILES:
        shutil.copy(ROOT / name, work / "agent")
    shutil.copytree(ROOT / "client", work / "client", ignore=leftovers)  # the copy resolves the client's symlinks
    shutil.rmtree(work / "client/build", ignore_errors=True)
    _run(python, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", work, work / "agent", work / "client")
    (agent,) = work.glob("spore_agent-*.whl")
    (client,) = work.glob("spore_client-*.whl")
    return agent, client


def install_spore(python: Path, machine: str, agent: Path, tree: Path) -> None:
    """Install the agent and the tested versions of its dependencies, without their tests and scripts."""
    # pip only compares the names of platforms, so it needs those of the older glibc versions too.
    tags = [f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, OLDEST_GLIBC_MINOR - 1, -1)]
    platforms = [f"--platform={tag}_{machine}" for tag in (*tags, "manylinux2014")]
    options = ("--only-binary=:all:", "--no-compile", "--constraint", CONSTRAINTS, "--target", tree / PACKAGES)
    _run(python, "-m", "pip", "install", *options, *platforms, agent)
    packages = tree / PACKAGES
    services = [each for each in (packages / "botocore/data").iterdir() if each.is_dir()]
    unused = [each for each in services if each.name not in AWS_SERVICES]
    for folder in (*unused, packages / "bin", *packages.glob("numpy/**/tests")):
        shutil.rmtree(folder)
    for file in packages.glob("*.dist-info/direct_url.json"):
        file.unlink()  # it has the build's paths


def _copy_libraries(prefix: Path, tree: Path) -> None:
    """Copy the shared libraries that the binaries name. The interpreter finds them relative to its own path."""
    available = {path.name: path for path in (prefix / "lib").glob("*.so.*")}
    unread = [tree / "libexec/python", *tree.rglob("*.so")]
    while unread:
        content = unread.pop().read_bytes()
        for name in [name for name in available if b"\0" + name.encode() + b"\0" in content]:
            unread.append(Path(shutil.copy(available.pop(name), tree / "lib")))


def _erase_prefix(prefix: Path, tree: Path) -> None:
    """Replace the build directory's path with one that cannot exist.

    OpenSSL would read its configuration and its authorities from there, and another user could create it.
    """
    built = os.fsencode(prefix)
    nowhere = b"/dev/null/".ljust(len(built), b"_")
    for path in filter(Path.is_file, tree.rglob("*")):
        if built in (content := path.read_bytes()):
            path.write_bytes(content.replace(built, nowhere))


def _release_name(agent: Path, client: Path, tree: Path, conda: Path) -> str:
    """Return `<version>-<hash>`. The hash covers our code and the versions of all other packages.

    It leaves out the machine type, because rollback.yml looks for a release that all hosts have.
    """
    digest = sha256()
    for path in (Path(__file__), agent, client):
        digest.update(path.read_bytes())
    pins = sorted(path.name for path in (tree / PACKAGES).glob("*.dist-info"))
    packages = sorted(path.name for path in conda.glob("conda-meta/*.json"))
    digest.update(" ".join(pins + packages).encode())
    return f"{agent.name.split('-')[1]}-{digest.hexdigest()[:10]}"


def _pack(tree: Path, release: str, machine: str, out: Path) -> Path:
    """Write the archive with gzip, which every `tar` can read."""
    bundle = out / f"spore-{release}-linux-{machine}.tar.gz"
    if bundle.exists():  # the lines of `spore invite` depend on its digest, so it only becomes the newest
        bundle.touch()
        return bundle
    members = [tree / "release", *sorted(tree.iterdir())]
    (tree / "release").write_text(release)
    making = out / f".{machine}.making"
    with tarfile.open(making, "w:gz", compresslevel=6) as archive:
        for path in members:
            archive.add(path, path.name, filter=_without_owner)
    return making.rename(bundle)


def _without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = "root"
    entry.mtime = EARLIEST_ZIP_TIME  # tar warns of a time in the future, and a new machine's clock may be wrong
    entry.mode = 0o755 if entry.mode & 0o100 else 0o644
    return entry


def _run(*words: str | Path) -> None:
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    env["PYTHONNOUSERSITE"] = "1"
    env["SOURCE_DATE_EPOCH"] = str(EARLIEST_ZIP_TIME)  # makes the wheels reproducible
    done = subprocess.run(words, capture_output=True, text=True, check=False, env=env)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(map(str, words))}: exit {done.returncode}\n{done.stdout}{done.stderr}")


if __name__ == "__main__":
    main()
