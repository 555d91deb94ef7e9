"""A training program that saves with safetensors, which creates its files with mode 600.

    python3 trainer.py LAST_STEP exit|wait [CHECKPOINT]

It prints each step with the checksum of its weights, which depend on all earlier steps.
"""

import signal
import sys
import zlib
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file, save_file

SAVE_STEPS = 100
PARAMETERS = 100_000


def main(last_step: str, ending: str, checkpoint: str = "") -> None:
    state = {"weights": np.zeros(PARAMETERS), "step": np.array([0])}
    if checkpoint:
        state = load_file(Path(checkpoint) / "model.safetensors")
    while state["step"][0] < int(last_step):
        step = int(state["step"][0]) + SAVE_STEPS
        weights = state["weights"] + np.random.default_rng(step).normal(size=PARAMETERS)
        state = {"weights": weights, "step": np.array([step])}
        folder = Path(f"outputs/checkpoint-{step}")
        folder.mkdir(parents=True)
        save_file(state, folder / "model.safetensors")
        print(f"step={step} weights={zlib.crc32(weights.tobytes())}", flush=True)
    if ending == "wait":
        signal.pause()


if __name__ == "__main__":
    main(*sys.argv[1:])
