"""The scenarios that `boot.py` runs inside the virtual machine. They use only the standard library."""

import json
import os
import signal
import subprocess
import sys
import traceback
from pathlib import Path

from tests.stress.vm.machines import USER, Command, Machine, destroy

MEMORY_LIMIT = "320M"
LARGE_SAVE_MIB = 330


def start_cluster(home: Machine, *group: Machine) -> str:
    """Start the persistent nodes, and return a guest token. Several nodes share a root on NFS."""
    routing: dict[str, object] = {"min_copies": 1, "bandwidth_limit": "none"}
    root = {"root": "/volume/root"} if group else {}
    hosts = {each.name: {"address": f"127.0.0.1:{port}", **root} for port, each in enumerate((home, *group), 7000)}
    if group:
        routing["nfs_sharing_groups"] = [list(hosts)]
    data = home.home / ".spore"
    data.mkdir(0o700)
    os.chown(data, USER, USER)
    (data / "distributed_hosts.yaml").write_text(json.dumps({"cluster": "vm", "sync_routing": routing, "hosts": hosts}))
    home.spore("init", "--node", home.name, "--start")
    for member in group:
        member.spore("join", new_token(home), "--node", member.name, "--start")
    return new_token(home, "--guest", "--write", "run7/*", "--uses", "9")


def new_token(home: Machine, *options: str) -> str:
    return next(word for word in home.spore("token", *options).split() if word.startswith("spore1-"))


def require_safe(machine: Machine) -> None:
    data = machine.home / ".spore"
    private_nodes = [hosts.parent for hosts in data.glob("runs/*/distributed_hosts.yaml")]
    machine.spore("safe", "--deadline", "200", "--dir", str(private_nodes[0] if private_nodes else data))


def continues(machine: Machine, run: Command) -> None:
    run.loads(1)
    run.saves(2)
    require_safe(machine)
    run.send("exit")
    run.ends(0)


def nfs_cluster() -> None:
    """`--dir` is on NFS, and so is the root of the sharing group that stores it. A save stalls, and is killed."""
    token = start_cluster(Machine("group-b"), Machine("group-a"))
    first = Machine("cluster-1", token)
    run = first.train("/volume/first/outputs")
    run.saves(1)
    require_safe(first)
    run.send("stall")
    run.ends(1)
    first.destroy()
    second = Machine("cluster-2", token)
    continues(second, second.train("/volume/second/outputs"))
    require_safe(second)


def under_memory_limit(name: str, token: str, *options: str) -> None:
    """A save is larger than the cgroup's limit. The only OOM kill is the one that the trainer causes in a save."""
    first = Machine(f"{name}-1", token, MEMORY_LIMIT)
    run = first.train("outputs", *options, mib=LARGE_SAVE_MIB)
    run.saves(1)
    require_safe(first)
    print(f"anonymous memory: {first.counter('memory.stat', 'anon') >> 20} MiB")
    assert first.counter("memory.events", "oom_kill") == 0
    run.send("allocate")
    run.ends(1)
    assert first.counter("memory.events", "oom_kill") == 1
    first.destroy()
    second = Machine(f"{name}-2", token, MEMORY_LIMIT)
    continues(second, second.train("outputs", *options, mib=LARGE_SAVE_MIB))
    assert second.counter("memory.events", "oom_kill") == 0


def limited_nfs_to() -> None:
    under_memory_limit("to", "", "--to", "/volume/bucket")


def limited_guest() -> None:
    under_memory_limit("guest", start_cluster(Machine("home")))


def nfs_hang() -> None:
    """The server of `--to` stops, so the hard mount hangs. The run must exit, and say that it is not safe."""
    machine = Machine("hang")
    run = machine.train("outputs", "--to", "/volume/hanging", "--safe-wait", "10")
    run.saves(1)
    require_safe(machine)
    subprocess.run(["rpc.nfsd", "0"], check=True)
    try:
        run.saves(2)
        run.process.send_signal(signal.SIGTERM)
        run.ends(74)
    finally:
        subprocess.run(["rpc.nfsd", "--grace-time", "10", "4"], check=True)


SCENARIOS = {each.__name__: each for each in (nfs_cluster, limited_nfs_to, nfs_hang, limited_guest)}


def main() -> None:
    has_failed = False
    for name in sys.argv[1:] or SCENARIOS:
        try:
            SCENARIOS[name]()
            print(f"PASSED: {name}")
        except (AssertionError, OSError, subprocess.SubprocessError):
            has_failed = True
            traceback.print_exc()
            subprocess.run(["sh", "-c", "dmesg | tail -30; find /disk -name agent.log | xargs tail -n 40"], check=False)
            print(f"FAILED: {name}")
        for processes in Path("/cgroup").glob("*/cgroup.procs"):
            destroy(processes.parent)
        subprocess.run(["sh", "-c", "rm -rf /disk/*"], check=True)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
