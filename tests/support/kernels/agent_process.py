"""Finds the agent of a machine, for tests that send it signals."""

from tests.support.kernels.machines import Machine

PROGRAM = """
import os, socket, struct
from node.base.ipc.address import SOCKET_NAME
with socket.socket(socket.AF_UNIX) as connection:
    connection.connect(os.path.expanduser(f"~/.spore/{SOCKET_NAME}"))
    print(struct.unpack("iii", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])
"""


def agent_pid(machine: Machine) -> int:
    return int(machine.python(PROGRAM))
