"""A bare `Trainer.train()` on two hosts without a shared disk saves on a notice, and continues on two new hosts."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import free_ports
from node.run import EXIT_PREEMPTED
from tests.support.clusters.agents import running
from tests.support.clusters.rented import KEEPERS, SCRIPTS, TRAINER_PYTHON, Machine, token_of

pytestmark = [pytest.mark.processes, pytest.mark.soak]


def start(machine: Machine, host: int, port: int) -> None:
    place = ["--nnodes", 2, "--node-rank", host, "--master-addr", "127.0.0.1", "--master-port", port]
    script = [SCRIPTS / "bare_train.py", machine.outputs]
    machine.start("bare", [TRAINER_PYTHON, "-m", "torch.distributed.run", *place, *script], "--auto-resume")


def test_two_hosts_continue_from_the_step_of_the_notice(tmp_path: Path) -> None:
    due = 0
    with running(KEEPERS, flush_seconds=None) as fleet:
        token = token_of(fleet)
        for attempt in range(2):
            with ExitStack() as stack:
                machines, port = [], free_ports(1)[0]
                for host in range(2):
                    machine = stack.enter_context(Machine(tmp_path / f"disk-{host}", {"GLOO_SOCKET_IFNAME": "lo"}))
                    start(machine.join(token, f"rented-{attempt}-{host}"), host, port)
                    machines.append(machine)
                assert [int(each.heard(r"begins at (\d+)")[1]) for each in machines] == [due, due]
                machines[1].give_notice(120)
                assert [each.wait() for each in machines] == [EXIT_PREEMPTED] * 2
                due = int(machines[0].heard(r"the trainer saved step (\d+) after SIGTERM")[1])
                assert "spore: warning" not in machines[0].said() + machines[1].said()
