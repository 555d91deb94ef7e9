"""A trainer that obeys its standard input. It overwrites one file, in a format without an end mark.

Its arguments are the directory and the size of a save in MiB.
"""

import os
import random
import signal
import sys
import time
from pathlib import Path

MIB = 1 << 20
SAVE = Path(sys.argv[1], "train_state.msgpack")
BLOCKS = int(sys.argv[2])
NOISE = random.Random(0).randbytes(MIB - 8)


def block(step: int, index: int) -> bytes:
    return step.to_bytes(4) + index.to_bytes(4) + NOISE


def load() -> int:
    if not SAVE.exists():
        return 0
    with SAVE.open("rb") as file:
        step = int.from_bytes(file.peek()[:4])
        for index in range(BLOCKS):
            assert file.read(MIB) == block(step, index), f"block {index} of step {step} is wrong"
    return step


def interrupt(action: str) -> None:
    print("trainer: halfway", flush=True)
    if action == "stall":
        time.sleep(14)  # longer than spore doubts a save that is shorter than the one before
        os.kill(os.getpid(), signal.SIGKILL)
    allocations = []
    while True:
        allocations.append(b"x" * MIB)


def main() -> None:
    step = load()
    print(f"trainer: loaded {step}", flush=True)
    while (action := input()) != "exit":
        step += 1
        with SAVE.open("wb") as file:
            for index in range(BLOCKS):
                if index == BLOCKS // 2 and action != "save":
                    interrupt(action)
                file.write(block(step, index))
        print(f"trainer: saved {step}", flush=True)


if __name__ == "__main__":
    main()
