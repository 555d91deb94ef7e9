"""The agent's process settings apply to the agent, and not to the user's commands that it runs."""

import os
import subprocess
import sys

import pytest

AGENT = """
import os, sys
from node.agent.preemption.hooks import CommandHook
from node.base.host.tuning import tune

tune()
import numpy
print(len(os.listdir("/proc/self/task")))
CommandHook(f"echo ${{OPENBLAS_NUM_THREADS-unset}} > {sys.argv[1]}; exit 1", 30).poll()
"""
FROM_A_SHELL = """
import resource
from node.base.host.tuning import tune

resource.setrlimit(resource.RLIMIT_NOFILE, (64, 512))
tune()
print(*resource.getrlimit(resource.RLIMIT_NOFILE))
"""


@pytest.mark.costly
def test_numpy_starts_no_thread_in_an_agent_but_may_in_a_notice_command(tmp_path):
    env = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    threads = subprocess.check_output([sys.executable, "-c", AGENT, tmp_path / "said"], env=env, text=True)
    assert (threads, (tmp_path / "said").read_text()) == ("1\n", "unset\n")


def test_the_open_file_limit_is_raised_up_to_the_hard_limit():
    assert subprocess.check_output([sys.executable, "-c", FROM_A_SHELL], text=True) == "512 512\n"
