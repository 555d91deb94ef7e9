"""Runs a job on several hosts with `spore run`."""

import shutil
from collections.abc import Sequence

from tests.support.clusters.rented import Machine
from tests.support.disks.folders import write_folder
from tests.support.programs.layouts import Files


def start(machine: Machine, host: int, name: str, script: str, *options: object) -> Machine:
    """Start a script in the run's directory, as Slurm would start a host's only task."""
    machine.env |= {"SLURM_STEP_NUM_NODES": "2", "SLURM_STEP_NUM_TASKS": "2", "SLURM_NODEID": str(host)}
    command = ["sh", "-c", f"cd $0; {script}", machine.outputs]
    return machine.start(name, command, "--host-rank", host, "--again", *options)


def saves(
    hosts: Sequence[Machine], name: str, shares: Sequence[Files], code: int = 0, options: Sequence[str] = ()
) -> None:
    """Run a job in which each host writes some files and exits."""
    for host, (machine, files) in enumerate(zip(hosts, shares, strict=True)):
        shutil.rmtree(machine.disk / "next", ignore_errors=True)
        (machine.disk / "next").mkdir()
        write_folder(machine.disk / "next", files)
        start(machine, host, name, f'echo "from $SPORE_RESUME_FROM."; cp -r ../../next/. .; exit {code}', *options)
    assert [machine.wait() for machine in hosts] == [code] * 2, [machine.said() for machine in hosts]


def below(folder: str, files: Files) -> Files:
    return {f"{folder}/{name}": content for name, content in files.items()}
