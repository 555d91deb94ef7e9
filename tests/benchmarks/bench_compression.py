"""Times `spore put --wait 1` of bf16 weights over a shaped link, beside uncompressed transfers and `rsync -z`.

    python tests/benchmarks/bench_compression.py --weights model.safetensors

`--weights` is a safetensors file, such as that of distilbert/distilgpt2, whose fp32 weights are rounded to bf16.
The default is normally distributed weights. Each time runs from the start of the command until the receiver has synced
the file. Every run has new agents, which must first measure the link. The uncompressed run sends random bytes of the
same size, and rsync without `-z` shows what the link alone needs. Asserts only that the copies match. Servers run in
their own namespaces and are stopped afterwards.
"""

import argparse
import filecmp
import json
import os
import shutil
import sys
import time
from pathlib import Path

import numpy

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.benchmarks import peers
from tests.benchmarks.bench_peers import Table, agents, pids, scratch
from tests.benchmarks.peers import Link, cpu_of, fresh, run_checked, synced
from tests.support.programs.weights import weights
from tests.support.servers.sshd import Sshd

OURS, RAW = "spore put: bf16 weights", "spore put: random bytes"
THEIRS, PLAIN = "rsync -z with zstd: bf16 weights", "rsync: bf16 weights"


def as_bf16(path: Path) -> bytes:
    """Return a safetensors file's fp32 tensors, rounded to even, without the constant attention masks of GPT-2."""
    content = path.read_bytes()
    start = 8 + int.from_bytes(content[:8], "little")
    parts = []
    for name, tensor in json.loads(content[8:start]).items():
        if tensor.get("dtype") == "F32" and not name.endswith((".attn.bias", ".attn.masked_bias")):
            first, end = tensor["data_offsets"]
            bits = numpy.frombuffer(content, "<u4", (end - first) // 4, start + first)
            parts.append(((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype("<u2").tobytes())
    return b"".join(parts)


def by_rsync(source: Path, link: Link, daemon: Sshd, *options: str) -> dict[str, float]:
    target, ssh = source.with_name("copy"), peers.ssh_command(daemon)
    wire, began = link.transferred_bytes(), time.perf_counter()
    run_checked([*link.near, "rsync", *options, "-e", ssh, str(source), f"{link.addresses[1]}:{target}"])
    synced(target)
    figures = {"seconds": time.perf_counter() - began, "wire_mb": (link.transferred_bytes() - wire) / 1e6}
    assert filecmp.cmp(source, target, shallow=False)
    target.unlink()
    return {**figures, "load": os.getloadavg()[0]}


def by_agents(source: Path, link: Link) -> dict[str, float]:
    with agents(source.with_name("agents"), link) as fleet:
        put = [str(Path(sys.executable).with_name("spore")), "put", str(source), "--dir", str(fleet.nodes["a"].folder)]
        wire, cpu, began = link.transferred_bytes(), cpu_of(*pids(fleet)), time.perf_counter()
        run_checked([*put, "--kind", "checkpoint", "--wait", "1", "--timeout", "800"])
        figures = {"seconds": time.perf_counter() - began, "cpu": cpu_of(*pids(fleet)) - cpu}
        figures["wire_mb"] = (link.transferred_bytes() - wire) / 1e6
        assert filecmp.cmp(source, next(fleet.nodes["b"].root.rglob(source.name)), shallow=False)
    shutil.rmtree(source.with_name("agents"), ignore_errors=True)
    return {**figures, "load": os.getloadavg()[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--weights", type=Path)
    parser.add_argument("--rate", default="200mbit")
    parser.add_argument("--rounds", type=int, default=5)
    chosen, table = parser.parse_args(), Table()
    with scratch() as base, Link(chosen.rate) as link, peers.sshd(base / "sshd", link) as daemon:
        source, noise = base / "weights.bin", base / "random.bin"
        size = source.write_bytes(as_bf16(chosen.weights) if chosen.weights else weights(160 << 20))
        synced(source)
        fresh(noise, size, 1)
        print(f"{size / 1e6:.1f} MB at {chosen.rate}, {os.cpu_count()} cores")
        for _ in range(chosen.rounds):
            table.add(OURS, **by_agents(source, link))
            table.add(THEIRS, **by_rsync(source, link, daemon, "-z", "--compress-choice=zstd"))
            table.add(RAW, **by_agents(noise, link))
            table.add(PLAIN, **by_rsync(source, link, daemon))
    table.show()
    table.ratio(OURS, RAW, "seconds", "at most 0.72 at 200 Mbit/s")
    table.ratio(OURS, THEIRS, "seconds", "at most 0.85 at 200 Mbit/s")


if __name__ == "__main__":
    main()
