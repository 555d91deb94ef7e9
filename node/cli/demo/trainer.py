"""The demo's training workload: saves checkpoint directories file by file, as Hugging Face's Trainer does.

As a program it is a trainer that knows nothing of spore: `trainer.py OUTPUT STEPS [PAUSE]`. It resumes from the highest
checkpoint in OUTPUT, keeps two, and on SIGTERM saves and exits 0. Use only the standard library.
"""

import hashlib
import json
import os
import shutil
import signal
import struct
import sys
import time
from pathlib import Path

WEIGHT_BYTES = 4 << 20
SAVE_STEPS, KEPT = 10, 2
STATE_BYTES = 32  # the weights of the program are one SHA-256 digest


def save_checkpoint(folder: Path, weights: bytes | None = None) -> dict[str, bytes]:
    """Write a checkpoint and return its files. The name of `folder` must end in the step number."""
    weights = weights or os.urandom(WEIGHT_BYTES)
    header = json.dumps({"w": {"dtype": "U8", "shape": [len(weights)], "data_offsets": [0, len(weights)]}}).encode()
    files = {
        "model.safetensors": struct.pack("<Q", len(header)) + header + weights,
        "optimizer.pt": os.urandom(len(weights) // 4 + 100),
        "rng_state.pth": os.urandom(1000),
        "trainer_state.json": json.dumps({"global_step": _step_of(folder)}).encode(),
    }
    folder.mkdir(parents=True)
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return files


def read_checkpoint(folder: Path) -> dict[str, bytes]:
    """Return the files of a checkpoint directory, or an empty dict if it does not exist."""
    return {path.name: path.read_bytes() for path in folder.glob("*")}


def weights_after(steps: int, weights: bytes = bytes(STATE_BYTES)) -> bytes:
    """Train for some steps. The result depends on every earlier step."""
    for _ in range(steps):
        weights = hashlib.sha256(weights).digest()
    return weights


def train(output: Path, steps: int, pause_seconds: float) -> None:
    stopped: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: stopped.append(number))
    step, weights = 0, weights_after(0)
    if saved := sorted(output.glob("checkpoint-*"), key=_step_of):
        step = json.loads((saved[-1] / "trainer_state.json").read_bytes())["global_step"]
        weights = (saved[-1] / "model.safetensors").read_bytes()[-STATE_BYTES:]
    _print_line(f"begins at {step}")
    last = step >= steps
    while not last:
        time.sleep(pause_seconds)
        step, weights = step + 1, weights_after(1, weights)
        last = step == steps or bool(stopped)
        if last or step % SAVE_STEPS == 0:
            saved.append(output / f"checkpoint-{step}")
            save_checkpoint(saved[-1], weights)
            while len(saved) > KEPT:
                shutil.rmtree(saved.pop(0))
            _print_line(f"saved {step}")
    _print_line(f"ends at {step} with {weights.hex()}")


def _print_line(text: str) -> None:
    """Print a line with one write, even under PYTHONUNBUFFERED, so that no message of spore can land inside it."""
    print(f"{text}\n", end="", flush=True)


def _step_of(folder: Path) -> int:
    return int(folder.name.rpartition("-")[2])


if __name__ == "__main__":
    train(Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]) if sys.argv[3:] else 0.0)
