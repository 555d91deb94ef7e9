"""Measures the cost of verification for a run, beside the last release.

    python -m tests.benchmarks.bench_verifier [--gib 10] [--rounds 3] [--notice-saves 4 24] [--save-mib 128]

Two local agents run each build in turns. TMPDIR needs 2.5 times the size of the larger case.

- A command moves a finished save into its directory and exits. The time runs until `spore run` exits with 0.
- A command moves many saves there at a five-second notice. The machine is destroyed at its end, and the figures are the
  bytes that reached the holder, and those that a restore returns. One count should fit, and one should not.
"""

import argparse
import json
import os
import statistics
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from tests.support.clusters.agents import running
from tests.support.clusters.released import keep_released, unpacked
from tests.support.clusters.rented import Machine, token_of
from tests.support.paths import ROOT

NOTICE_SECONDS = 5
MIB = 1 << 20
TRAINER = "trap '' TERM; echo started; until [ -e $0/../go ]; do sleep 0.01; done; mv $0/../next/* $0"


class MachineOfBuild(Machine):
    code = ROOT

    def _spawn(self, command, log):
        return super()._spawn(["env", "-C", str(self.code), *command], log)


def write_save(path, mib):
    header = json.dumps({"w": {"dtype": "U8", "shape": [mib * MIB], "data_offsets": [0, mib * MIB]}}).encode()
    path.parent.mkdir(exist_ok=True)
    with path.open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        for _ in range(mib):
            file.write(os.urandom(MIB))


@contextmanager
def saving(code, sizes_mib):
    """Yield a holder, and a machine whose command has just been told to save."""
    defaults = dict.fromkeys(("auto_sync_interval_seconds", "gossip_interval_seconds", "flush_seconds"))
    with running({"home": {}}, **defaults) as fleet, tempfile.TemporaryDirectory() as folder:
        fleet.terminate("home")
        keep_released(fleet, code, "home")
        fleet.start("home")
        with MachineOfBuild(Path(folder, "disk")) as machine:
            machine.code = code
            machine.join(token_of(fleet), "gpu")
            for step, mib in enumerate(sizes_mib, 1):
                write_save(machine.outputs.parent / f"next/step-{step}.safetensors", mib)
            os.sync()
            machine.start("bench", ["sh", "-c", TRAINER, machine.outputs]).heard("started")
            (machine.outputs.parent / "go").touch()
            yield fleet, machine


def until_safe(code, mib):
    with saving(code, [mib]) as (_, machine):
        began = time.monotonic()
        assert machine.process.wait() == 0, machine.said()
        return {"seconds until safe": time.monotonic() - began}


def after_notice(code, sizes_mib):
    with saving(code, sizes_mib) as (fleet, machine):
        machine.give_notice(NOTICE_SECONDS)
        time.sleep(NOTICE_SECONDS)
        is_safe = machine.process.poll() in (0, 75)
        machine.destroy()
        held = mib_in(fleet.nodes["home"].root / ".spore/versions")
        fleet.spore("home", "restore", "bench", str(machine.disk), check=False)
        return {"notice: MiB held": held, "notice: MiB restored": mib_in(machine.disk), "notice: said safe": is_safe}


def mib_in(folder):
    return sum(path.stat().st_size for path in folder.glob("*")) / MIB


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gib", type=float, default=10)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--notice-saves", type=int, nargs="+", default=[4, 24])
    parser.add_argument("--save-mib", type=int, default=128)
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        builds = [("now", ROOT), ("released", unpacked(Path(folder)))]
        figures: dict[tuple[str, str], list[float]] = {}
        for _ in range(asked.rounds):
            builds.reverse()
            for build, code in builds:
                measured = until_safe(code, int(asked.gib * 1024))
                for count in asked.notice_saves:
                    saved = after_notice(code, [asked.save_mib] * count)
                    measured |= {f"{count} saves at a {name}": value for name, value in saved.items()}
                print(build, measured, flush=True)
                for name, value in measured.items():
                    figures.setdefault((name, build), []).append(value)
    for (name, build), values in sorted(figures.items()):
        print(f"{name}, {build}: {statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})")


if __name__ == "__main__":
    main()
