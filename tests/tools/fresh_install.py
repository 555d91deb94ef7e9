"""Installs spore as a user does, with the newest libraries that it allows, and trains with S3, GCS and Azure.

    python -m tests.tools.fresh_install

All other tests use the versions in requirements-dev.txt. The servers are SeaweedFS for S3, Azurite for Azure, and moto
behind a proxy that imitates GCS. They take plain keys and answer correctly, so the tests of other credentials and of
unusual listings also run with the new libraries. This is the step `fresh-install` of `make release-check`.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from deploy.standalone import CONSTRAINTS, build_wheels
from node.objectstore.uploads import WHOLE_BYTES_MAX
from tests.support.clusters.rented import Machine
from tests.support.paths import ROOT
from tests.support.servers.buckets import Store, azure_store, gcs_store
from tests.support.servers.s3_servers import real_store

PREEMPTED = 75
NOTICE_SECONDS = 120
SDK_TESTS = ("tests/node/objectstore/test_bucket_credentials.py", "tests/node/objectstore/test_bucket_listings.py")
# Without a save, it writes one that needs a multipart upload, and waits. Otherwise it checks the save, and finishes.
TRAINER = f"""
import pathlib, random, time
weights = random.Random(1).randbytes({WHOLE_BYTES_MAX + 12_345})
save = pathlib.Path("outputs/checkpoint-1")
if save.exists():
    assert (save / "weights.bin").read_bytes() == weights
    pathlib.Path("outputs/result.txt").write_text("done")
    print("the trainer has continued")
else:
    save.mkdir()
    (save / "weights.bin").write_bytes(weights)
    print("the trainer has saved", flush=True)
    time.sleep(600)
"""


class InstalledMachine(Machine):
    """A rented machine that runs the `spore` of a virtual environment, outside the checkout."""

    def start_run(self, venv: Path, url: str) -> None:
        self.cwd = self.outputs.parent
        self.env.pop("PYTHONPATH", None)
        (self.cwd / "train.py").write_text(TRAINER)
        options = ["--name", "fresh", "--dir", "outputs", "--to", url]
        command = [str(venv / "bin/spore"), "run", *options, "--", sys.executable, "-S", "train.py"]
        self.process = self._spawn(command, self._log)


def install(work: Path) -> Path:
    """Install the wheel in a new virtual environment, and return that. Print the versions that are not pinned."""
    venv = work / "venv"
    wheel, _ = build_wheels(Path(sys.executable), work / "wheels")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    env = {name: value for name, value in os.environ.items() if name not in ("PIP_CONSTRAINT", "PYTHONPATH")}
    pip = [sys.executable, "-m", "pip", "--python", str(venv / "bin/python"), "--disable-pip-version-check"]
    subprocess.run([*pip, "install", "--quiet", "--no-compile", wheel], cwd=work, env=env, check=True)
    installed = subprocess.check_output([*pip, "freeze", "--exclude", "spore-agent"], cwd=work, env=env, text=True)
    untested = sorted(set(installed.splitlines()) - set(CONSTRAINTS.read_text().splitlines()))
    print(f"versions that {CONSTRAINTS.name} does not have: {', '.join(untested) or 'none'}", flush=True)
    return venv


def train(venv: Path, store: Store, work: Path) -> None:
    """Preempt a run, destroy its machine, and continue the run on another one. Raises AssertionError."""
    url = f"{store.new_bucket()}/runs"
    with InstalledMachine(work / "first", store.env) as machine:
        machine.start_run(venv, url)
        machine.heard("the trainer has saved")
        machine.give_notice(NOTICE_SECONDS)
        assert machine.wait() == PREEMPTED, f"the preempted attempt exits with {machine.wait()}"
    has_parts = any(asked.query.keys() & {"partNumber", "blockid"} for asked in store.gate.seen)
    assert has_parts, "the save was stored without a multipart upload"
    with InstalledMachine(work / "second", store.env) as machine:
        machine.start_run(venv, url)
        machine.heard("the trainer has continued|the trainer has saved")
        assert "the trainer has continued" in machine.said(), "the second attempt starts over"
        assert machine.wait() == 0, f"the second attempt exits with {machine.wait()}"


@contextmanager
def _seaweedfs(folder: Path) -> Iterator[Store]:
    with real_store("seaweedfs", folder) as (store, _):
        yield store


def failed_checks(venv: Path, work: Path) -> list[str]:
    """Check an installation with each store, and run SDK_TESTS with its libraries."""
    failed = []
    for name, server in {"S3": _seaweedfs(work / "seaweedfs"), "GCS": gcs_store(), "Azure": azure_store()}.items():
        with server as store:
            try:
                train(venv, store, work)
                print(f"{name}: the run continues on a new machine", flush=True)
            except AssertionError as error:
                print(f"{name}: {error}", flush=True)
                failed.append(name)
    (libraries,) = venv.glob("lib/python*/site-packages")
    env = os.environ | {"PYTHONPATH": str(libraries)}  # they precede the pinned ones
    if subprocess.run([sys.executable, "-m", "pytest", "-q", *SDK_TESTS], cwd=ROOT, env=env, check=False).returncode:
        failed.append("the tests of credentials and listings")
    return failed


def main() -> int:
    with tempfile.TemporaryDirectory(prefix="spore-fresh-") as folder:
        work = Path(folder)
        failed = failed_checks(install(work), work)
    print(f"a fresh installation fails with: {', '.join(failed)}" if failed else "a fresh installation works")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
