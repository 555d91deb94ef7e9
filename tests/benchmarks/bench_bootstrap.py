"""Times the line of `spore invite` on bare machines, beside `scp` for the same bytes. Needs root.

    python -m tests.benchmarks.bench_bootstrap [--bundle FILE] [--root DEBIAN] [--mib 256] [--machines 3] [--kill]

A machine is a minimal Debian root without Python, in its own network, mount and PID namespaces, with an unprivileged
user. The first trains and is destroyed. Each further one gets spore, the code, the data and the checkpoint from the
same line. With `--kill`, a machine is destroyed while its command runs, so the next one may wait for the run's lease.
Without `--bundle` and `--root`, this builds the bundle and runs debootstrap.
"""

import argparse
import os
import shlex
import shutil
import subprocess
import tempfile
import time
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from deploy.standalone import build
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.netns import Machines, machines, spread
from tests.support.servers.sshd import sshd_in

USER = 1000
HOME = "/home/user"
ENVIRONMENT = {"HOME": HOME, "PATH": "/usr/local/bin:/usr/bin:/bin", "SPORE_METADATA_URL": "http://127.0.0.1:9"}
# Variables of a GPU image, which the bundle must ignore and the trainer must get.
ENVIRONMENT |= {"PYTHONHOME": "/opt/other", "LD_LIBRARY_PATH": "/usr/local/cuda/lib64"}
RUN = "run --name run7 --dir outputs --input code=. --input dataset --checkpoints model.bin -- ./train.sh"
SECONDS_MAX = 600.0
TRAINER = """#!/bin/sh
date +%s.%N >../started
env >../env
step=$(($(cat outputs/step 2>/dev/null || echo 0) + 1))
[ $step != 1 ] || head -c {size} /dev/urandom >outputs/model.bin
sha256sum outputs/model.bin dataset/shard.bin >../digests
echo $step >outputs/step
{ending}
"""
_ENTER = """set -e
mount --bind "$2" "$1/home/user"; mount --rbind /dev "$1/dev"; mount -t proc proc "$1/proc"; mount -t tmpfs tmp "$1/tmp"
root=$1; shift 2; chroot --userspec=1000:1000 "$root" "$@"; exit"""


@dataclass
class Machine:
    root: Path
    home: Path
    prefix: tuple[str, ...]

    def start(self, line: str) -> subprocess.Popen[bytes]:
        """Run a line as the user. Killing the process destroys everything that the line has started."""
        namespaces = ("unshare", "--mount", "--pid", "--kill-child")
        shell = ("env", "-i", *map("=".join, ENVIRONMENT.items()), "sh", "-c", f"cd; {line}")
        words = [*self.prefix, *namespaces, "sh", "-c", _ENTER, "sh", self.root, self.home, *shell]
        return subprocess.Popen(words, stdin=subprocess.DEVNULL)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--bundle", type=Path)
    parser.add_argument("--root", type=Path)
    parser.add_argument("--mib", type=int, default=256)
    parser.add_argument("--machines", type=int, default=3)
    parser.add_argument("--kill", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="spore-bootstrap-") as name, machines("a", "b", "gpu") as net:
        work = Path(name)
        root = options.root or work / "debian"
        if not root.exists():
            subprocess.run(["debootstrap", "--variant=minbase", "--include=curl", "bookworm", root], check=True)
        assert not list(root.glob("usr/bin/python*"))
        (root / HOME[1:]).mkdir(exist_ok=True)
        bundle = options.bundle or build(os.uname().machine, work)
        hosts = {node: {"address": f"{net.address(node)}:7946", "provider": node} for node in ("a", "b")}
        with LocalFleet(work / "cluster", hosts) as fleet:
            spread(fleet, net)
            fleet.start()
            fleet.until(fleet.meshed, "the holders are connected")
            line = invite(fleet, work, bundle, options.mib << 20, "exec sleep 600" if options.kill else "exit 3")
            digests = set()
            for step in range(1, options.machines + 1):
                seconds, digest = train(fleet, Machine(root, work / "home", net.inside("gpu")), line, step)
                digests.add(digest)
                print(
                    f"machine {step}: the command starts after {seconds:.1f} s" + ", without a checkpoint" * (step == 1)
                )
            (digest,) = digests
            assert sha256((work / "dataset/shard.bin").read_bytes()).hexdigest() in digest
        seconds = copy_with_scp(net, work, bundle)
        print(f"scp of the same bytes, with the bundle's {bundle.stat().st_size / 1e6:.1f} MB: {seconds:.1f} s")


def invite(fleet: LocalFleet, work: Path, bundle: Path, size_bytes: int, ending: str) -> str:
    (fleet.nodes["a"].folder / "bundles").mkdir()
    shutil.copy(bundle, fleet.nodes["a"].folder / "bundles")
    for name, file, content in (
        ("code", "train.sh", TRAINER.format(size=size_bytes, ending=ending).encode()),
        ("dataset", "shard.bin", os.urandom(size_bytes)),
    ):
        (work / name).mkdir()
        (work / name / file).write_bytes(content)
        (work / name / file).chmod(0o755)
        fleet.spore("a", "watch", str(work / name), "--wait")
    scope = shlex.split("--guest --read code --read dataset --write 'run7/*' --uses 100")
    return fleet.spore("a", "invite", *scope).stdout.strip()


def train(fleet: LocalFleet, machine: Machine, line: str, step: int) -> tuple[float, str]:
    """Train one step on a new machine and destroy it. Returns the seconds to the start, and the files' digests."""
    machine.home.mkdir()
    os.chown(machine.home, USER, USER)
    os.sync()
    began = time.time()
    with machine.start(f"mkdir project && cd project && {line} {RUN}") as process:
        try:
            fleet.until(lambda: process.poll() is not None or is_stored(fleet, machine, step), "it saves", SECONDS_MAX)
            if "exit 3" in (machine.home / "project/train.sh").read_text():
                process.wait(SECONDS_MAX)
            assert process.poll() in (None, 3)
        finally:
            process.kill()
    variables = dict(each.split("=", 1) for each in (machine.home / "env").read_text().splitlines())
    added = {name for name in variables.keys() - ENVIRONMENT.keys() if not name.startswith("SPORE_")}
    assert variables.items() >= ENVIRONMENT.items()
    assert added <= {"PWD", "OLDPWD", "PYTHONPATH"}, added  # those of any `spore run`
    assert machine.start("bash -lc 'spore --version && ! command -v python3 python'").wait() == 0
    result = float((machine.home / "started").read_text()) - began, (machine.home / "digests").read_text()
    shutil.rmtree(machine.home)
    fleet.until(lambda: fleet.ask("a", "runs")[0]["state"] != "running", "the cluster misses the machine", SECONDS_MAX)
    return result


def is_stored(fleet: LocalFleet, machine: Machine, step: int) -> bool:
    saved = machine.home / "project/outputs/step"
    if not saved.exists() or saved.read_text() != f"{step}\n":
        return False
    time.sleep(1)
    rows = [row for row in fleet.ask("a", "watches") if row["name"] == "run7"]
    return any(row["durable"] and row["files"] == 2 and row["time"] >= saved.stat().st_mtime for row in rows)


def copy_with_scp(net: Machines, work: Path, bundle: Path) -> float:
    """Return the seconds for which scp copies. Unlike spore, it neither verifies nor syncs the files."""
    shutil.copy(work / "dataset/shard.bin", work / "model.bin")
    (work / "copied").mkdir()
    with sshd_in(work / "sshd", net.address("gpu"), net.inside("gpu")) as sshd:
        (work / "known").write_text(f"[{net.address('gpu')}]:{sshd.port} {sshd.host_key}\n")
        login = ["-F", os.devnull, "-P", str(sshd.port), "-i", sshd.key, "-o", f"UserKnownHostsFile={work / 'known'}"]
        files = [bundle, work / "code", work / "dataset", work / "model.bin"]
        os.sync()
        began = time.monotonic()
        target = f"{net.address('gpu')}:{work / 'copied'}"
        subprocess.run([*net.inside("a"), "scp", "-qrO", *login, *files, target], check=True)
        return time.monotonic() - began


if __name__ == "__main__":
    main()
