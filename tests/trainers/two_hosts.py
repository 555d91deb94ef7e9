"""Runs one of two ranks without a shared disk: two_hosts.py RANK MEETING_FILE. Each saves in its working directory."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import spore
from spore.hooks import Run, slime

rank = int(sys.argv[1])
dist.init_process_group("gloo", init_method=f"file://{sys.argv[2]}", rank=rank, world_size=2)
run = Run("sharded", wait=2, required=True)


def state(step):
    return {f"of-rank-{rank}": torch.full((1000,), float(step + rank))}


def loaded(path):
    both = {"of-rank-0": torch.zeros(1000), "of-rank-1": torch.zeros(1000)}
    dcp.load(both, checkpoint_id=path)
    return [int(tensor.mean()) for tensor in both.values()]


for step in (10, 20):
    dcp.save(state(step), checkpoint_id="last")
    run.after_save("last")
    print("save", loaded(run.resume("cache")))
kept = run.after_async_save(dcp.async_save(state(30), checkpoint_id="step-30"), "step-30")
print("async_save", kept.result().name, loaded(run.resume("cache")))
print("fsspec", loaded(f"spore://{run.saved.name}"))
print("own files", len(list(Path("last").glob("*.distcp"))))

Path("own").mkdir()
for path, file in ((f"rank-{rank}.pt",) * 2, ("same.pt",) * 2, ("own", "own/state.pt")):
    torch.save(rank, file)
    separate = Run(f"separate-{file[0]}", required=True)
    separate.after_save(path)
    resumed = Path(separate.resume("cache"))
    print("is its own", torch.load(resumed / "state.pt" if resumed.is_dir() else resumed) == rank)

torch.save(0, "first.pt")  # on the second host, a download from before the job
os.utime("first.pt", (0, 0))
if not rank:
    torch.save(1, "first.pt")
first_only = Run("first-only", required=True)
first_only.after_save("first.pt")
print("only rank 0 saved", torch.load(first_only.resume("cache")))

without_agent = Run("gathered", required=True, directory="no-agent" if rank else None)
for step in (40, 50):  # at the second save, the first rank has a stale shard from the other rank
    dcp.save(state(step), checkpoint_id="last")
    without_agent.after_save("last")
print("through rank 0", loaded(Run("gathered").resume("cache")))
try:
    without_agent.after_save("own")
except spore.Refused:
    print("refused to mix files")
try:
    run.after_save("nowhere")
except FileNotFoundError:
    print("raised on this rank")

published = Run("published", required=True, kind="everywhere")
published.after_save("last")
published.after_save("own")  # one artifact cannot hold these files

version = Path("shared/weight_v000001")
version.mkdir(parents=True)
(version / f"model-0000{rank}-of-00002.safetensors").write_bytes(bytes([rank]) * (17 << 20))
(version / f"empty-{rank}").touch()
slime.post_write(None, str(version), [])
dist.destroy_process_group()
