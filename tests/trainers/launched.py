"""A trainer below a launcher that reaps it, as `accelerate launch` does. Usage: launched.py, beside `outputs`.

It keeps one save, whose format does not show whether it is whole.
The trainer waits for the file `go-STEP` before each save, and inside it while `kill-STEP` exists. It is killed
when that file is deleted.
"""

import os
import random
import shutil
import signal
import sys
import time
from pathlib import Path

STEPS = 5
WEIGHTS_BYTES = 70_000_000  # spore links a file of this size instead of copying it
STATE = "train_state.msgpack"


def save_of(step):
    block = random.Random(step).randbytes(1_000_000)
    return {"model.msgpack": block * (WEIGHTS_BYTES // len(block)), STATE: block}


def load(folder):
    """Return the step of the newest save, which must be whole."""
    for step in range(STEPS, 0, -1):
        if (save := folder / f"round-{step}").exists():
            assert {each.name: each.read_bytes() for each in save.iterdir()} == save_of(step), f"{save} is not whole"
            return step
    return 0


def train(folder):
    start = load(folder)
    print(f"continuing from {start}.", flush=True)
    for step in range(start + 1, STEPS + 1):
        while not Path(f"go-{step}").exists():
            time.sleep(0.05)
        save = folder / f"round-{step}"
        save.mkdir()
        for name, content in save_of(step).items():
            with (save / name).open("wb", buffering=0) as file:
                file.write(content[:500_000])
                if name == STATE and Path(f"kill-{step}").exists():
                    print("in a save", flush=True)
                    while Path(f"kill-{step}").exists():
                        time.sleep(0.05)
                    os.kill(os.getpid(), signal.SIGKILL)
                assert file.write(content[500_000:]) == len(content) - 500_000, "the volume is full"
        shutil.rmtree(folder / f"round-{step - 1}", ignore_errors=True)
        print(f"saved {step}.", flush=True)


if __name__ == "__main__":
    if trainer := os.fork():
        sys.exit(os.waitpid(trainer, 0)[1] != 0)
    train(Path("outputs"))
