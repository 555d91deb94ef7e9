"""A trainer that keeps all its cores busy and prints a line per second: `busy_trainer.py OUTPUT REQUESTS`.

It saves a copy of each checkpoint that is linked into REQUESTS, and then deletes the previous one. It exits after the
save that follows the creation of REQUESTS/last.
"""

import hashlib
import os
import shutil
import sys
import threading
import time
from pathlib import Path

BATCH = bytes(4 << 20)


def compute() -> None:
    while True:
        hashlib.sha256(BATCH)  # releases the GIL


def save(source: Path, output: Path) -> None:
    previous = list(output.glob("checkpoint-*"))
    (output / source.name).mkdir(parents=True)
    for file in sorted(source.iterdir()):  # trainer_state.json is last, as with Hugging Face's Trainer
        shutil.copyfile(file, output / source.name / file.name)
    for checkpoint in previous:
        shutil.rmtree(checkpoint)


def train(output: Path, requests: Path) -> None:
    for file in output.glob("checkpoint-*/*"):
        file.read_bytes()
    for _ in range(len(os.sched_getaffinity(0)) - 1):
        threading.Thread(target=compute, daemon=True).start()
    printed = 0.0
    while True:
        if time.monotonic() > printed + 1:
            printed = time.monotonic()
            print(f"process {os.getpid()} trains", flush=True)
        hashlib.sha256(BATCH)
        for request in requests.glob("checkpoint-*"):
            last = (requests / "last").exists()
            save(request, output)
            request.unlink()
            if last:
                return


if __name__ == "__main__":
    train(Path(sys.argv[1]), Path(sys.argv[2]))
