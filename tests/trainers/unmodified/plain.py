"""A PyTorch script that knows nothing of spore: plain.py OUTPUT STEPS PAUSE. It also runs under torchrun."""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch

output, steps, pause = Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
first_rank = os.environ.get("RANK", "0") == "0"
stop = []
signal.signal(signal.SIGTERM, lambda *_: stop.append(True))

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 1))
velocities = [torch.zeros_like(weights) for weights in model.parameters()]
step = 0


def checkpoints():
    return sorted(output.glob("step-*.pt"), key=lambda path: int(path.stem[5:]))


def save():
    if first_rank:
        state = {"model": model.state_dict(), "velocities": velocities, "random": torch.get_rng_state(), "step": step}
        torch.save(state, output / f"step-{step}.pt")
        for old in checkpoints()[:-2]:
            old.unlink()


output.mkdir(parents=True, exist_ok=True)
if found := checkpoints():
    state = torch.load(found[-1])
    model.load_state_dict(state["model"])
    velocities, step = state["velocities"], state["step"]
    torch.set_rng_state(state["random"])
print("begins at", step, flush=True)
while step < steps and not stop:
    batch = torch.randn(4, 8)
    model.zero_grad()
    (model(batch) - batch.sum(1, keepdim=True)).square().mean().backward()
    with torch.no_grad():  # SGD with momentum; importing torch.optim would double the start-up time
        for weights, velocity in zip(model.parameters(), velocities, strict=True):
            weights.sub_(0.005 * velocity.mul_(0.9).add_(weights.grad))
    step += 1
    time.sleep(pause)
    if step % 5 == 0:
        save()
if step % 5:
    save()
print("weights", hashlib.sha256(b"".join(each.detach().numpy().tobytes() for each in model.parameters())).hexdigest())
