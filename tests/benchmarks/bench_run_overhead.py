"""The time that `spore run` adds to the time that the bytes take.

    python -m tests.benchmarks.bench_run_overhead [--megabytes 100] [--rounds 5]

A command continues a run from one checkpoint, saves the next, and exits. The rounds alternate between two ways:

- `spore run` on a node that did not write the checkpoint, with a running agent.
- The bytes alone: copy the checkpoint from a holder with rsync over ssh, run the command, and copy the new checkpoint
  to two holders in parallel. The SSH logins are timed again without data, and subtracted.

The last row times `spore run` on a new machine, where it also joins and starts the agent.
`bench_run_rivals` compares a run with rclone and restic.
"""

import argparse
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.clusters.agents import running
from tests.support.clusters.rented import KEEPERS, Machine, token_of
from tests.support.servers.sshd import sshd_in

SAVE = """
import os, pathlib, shutil, sys
sys.path.insert(0, sys.argv[1])
from trainer import save_checkpoint
output = pathlib.Path(sys.argv[2])
old = list(output.glob("checkpoint-*"))
assert len(old) == (sys.argv[3] != "1")
save_checkpoint(output / f"checkpoint-{sys.argv[3]}", os.urandom(int(float(sys.argv[4]) * 0.8e6)))
for each in old:
    shutil.rmtree(each)
"""


def saving(outputs: Path, step: int, megabytes: float) -> list[str]:
    demo = Path(__file__).parents[2] / "node/cli/demo"
    return [sys.executable, "-I", "-c", SAVE, str(demo), str(outputs), str(step), str(megabytes)]


def with_spore(machine: Machine, step: int, megabytes: float) -> float:
    shutil.rmtree(machine.outputs, ignore_errors=True)
    machine.cwd = machine.outputs.parent  # the attempt ends with a search of its working directory
    began = time.monotonic()
    assert machine.run("bench", saving(machine.outputs, step, megabytes), "--again") == 0, machine.said()
    return time.monotonic() - began


def with_rsync(ssh: str, host: str, folder: Path, step: int, megabytes: float) -> float:
    outputs, rsync = folder / "outputs", ["rsync", "-a", "--fsync", "--delete", "-e", ssh]
    shutil.rmtree(outputs, ignore_errors=True)
    holders = [folder / "holder-1", folder / "holder-2"]
    for holder in holders:
        holder.mkdir(exist_ok=True)
    began = time.monotonic()
    subprocess.run([*rsync, f"{host}:{holders[0]}/", outputs], check=True)
    subprocess.run(saving(outputs, step, megabytes), check=True)
    copies = [subprocess.Popen([*rsync, f"{outputs}/", f"{host}:{holder}"]) for holder in holders]
    assert [copy.wait() for copy in copies] == [0, 0]
    copied = time.monotonic()
    for logins in (1, 2):
        assert not any(each.wait() for each in [subprocess.Popen([*ssh.split(), host, "true"]) for _ in range(logins)])
    return (copied - began) - (time.monotonic() - copied)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=float, default=100)
    parser.add_argument("--rounds", type=int, default=5)
    asked = parser.parse_args()
    times: dict[str, list[float]] = {"rsync": [], "spore run": [], "spore run on a new machine": []}
    defaults = dict.fromkeys(("auto_sync_interval_seconds", "gossip_interval_seconds", "settle_seconds"))
    with (
        tempfile.TemporaryDirectory() as name,
        running(KEEPERS, **defaults) as fleet,
        sshd_in(Path(name, "sshd")) as server,
    ):
        folder, token = Path(name), token_of(fleet)
        (folder / "known").write_text(f"[127.0.0.1]:{server.port} {server.host_key}\n")
        ssh = f"ssh -F /dev/null -p {server.port} -i {server.key} -o UserKnownHostsFile={folder / 'known'}"
        for number in range(asked.rounds + 1):  # the first round has nothing to restore, and does not count
            times["rsync"].append(with_rsync(ssh, "127.0.0.1", folder, number + 1, asked.megabytes))
            with Machine(folder / "disk").join(token, f"warm-{number}") as machine:
                times["spore run"].append(with_spore(machine, 2 * number + 1, asked.megabytes))
            with Machine(folder / "disk", {"SPORE_TOKEN": token}) as machine:
                times["spore run on a new machine"].append(with_spore(machine, 2 * number + 2, asked.megabytes))
    rsync = times.pop("rsync")[1:]
    moved = f"{asked.megabytes:g} MB down, and up to two holders"
    print(f"rsync without its logins: {statistics.median(rsync):.2f} s for {moved}")
    for label, seconds in times.items():
        added = sorted(ours - theirs for ours, theirs in zip(seconds[1:], rsync, strict=True))
        spread = f"{added[0]:+.2f} to {added[-1]:+.2f}"
        print(f"{label}: {statistics.median(seconds[1:]):.2f} s, {statistics.median(added):+.2f} s ({spread})")


if __name__ == "__main__":
    main()
