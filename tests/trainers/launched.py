"""A trainer below a launcher that reaps it, as `accelerate launch` does. Usage: launched.py, beside `outputs`.

A save is a new weights file and a state file that is overwritten in place. Neither format shows whether it is whole.
The trainer waits for the file `go-STEP` before each save, and inside it while `kill-STEP` exists. It is killed
when that file is deleted.
"""

import os
import random
import signal
import sys
import time
from pathlib import Path

STEPS = 5
WEIGHTS_BYTES = 70_000_000  # spore links a file of this size instead of copying it
STATE = "train_state.msgpack"


def save_of(step):
    block = random.Random(step).randbytes(1_000_000)
    return {f"model-{step}.msgpack": block * (WEIGHTS_BYTES // len(block)), STATE: bytes([step]) + block}


def load(folder):
    """Return the step of the state file. That step's save must be whole, and the newest."""
    if not any(folder.iterdir()):
        return 0
    step = (folder / STATE).read_bytes()[0]
    for name, content in save_of(step).items():
        assert (folder / name).read_bytes() == content, f"{name} is not from step {step}"
    assert not (folder / f"model-{step + 1}.msgpack").exists(), f"the weights are newer than step {step}"
    return step


def train(folder):
    start = load(folder)
    print(f"continuing from {start}.", flush=True)
    for step in range(start + 1, STEPS + 1):
        while not Path(f"go-{step}").exists():
            time.sleep(0.05)
        for name, content in save_of(step).items():
            with (folder / name).open("wb", buffering=0) as file:
                file.write(content[:500_000])
                if name == STATE and Path(f"kill-{step}").exists():
                    print("in a save", flush=True)
                    while Path(f"kill-{step}").exists():
                        time.sleep(0.05)
                    os.kill(os.getpid(), signal.SIGKILL)
                assert file.write(content[500_000:]) == len(content) - 500_000, "the volume is full"
        (folder / f"model-{step - 1}.msgpack").unlink(missing_ok=True)
        print(f"saved {step}.", flush=True)


if __name__ == "__main__":
    if trainer := os.fork():
        sys.exit(os.waitpid(trainer, 0)[1] != 0)
    train(Path("outputs"))
