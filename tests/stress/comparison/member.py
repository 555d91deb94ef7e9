"""Runs inside a virtual machine, and lets the comparison control its agent and its programs."""

import sys
from multiprocessing.managers import BaseManager
from pathlib import Path

from node.cli.demo import local_fleet
from node.cli.demo.local_fleet import LocalFleet, Node
from tests.stress.comparison.sites import Site

KEY = b"comparison"  # only the private network reaches the port
SLOWDOWN = 4  # of a virtual machine's system calls


class FleetOfOne(LocalFleet):
    def send_signal(self, name: str, number: int) -> None:
        self.nodes[name].process.send_signal(number)

    def pid_of(self, name: str) -> int:
        return self.nodes[name].process.pid


def fleet_of_one(name: str, folder: Path, port: int) -> LocalFleet:
    return FleetOfOne(folder.parent, {}, nodes={name: Node(name, folder, port)})


class Member(BaseManager):
    """Creates objects in the virtual machine, and returns their proxies."""


FLEET_METHODS = ("start", "kill", "terminate", "send_signal", "pid_of", "ask", "rows", "spore")
Member.register("fleet_of_one", fleet_of_one, exposed=FLEET_METHODS)
Member.register("site", Site)

if __name__ == "__main__":
    local_fleet.START_SECONDS_MAX *= SLOWDOWN
    local_fleet.STOP_SECONDS_MAX *= SLOWDOWN
    Member((sys.argv[1], int(sys.argv[2])), KEY).get_server().serve_forever()
