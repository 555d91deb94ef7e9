"""What every test stands on: the signals a person's shell would give its programs, and which tests are asked for."""

import signal
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from node.demo.local_fleet import LocalFleet
from tests.support import forkserver, released

# A runner started in the background of a script ignores SIGINT, and so would every program that a test interrupts.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

LocalFleet.popen = forkserver.popen
LONGEST = "test_a_thousand_nodes_agree"

# How long an example takes says how busy the machine is, and nothing of the code.
settings.register_profile("whatever the load", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("whatever the load")


@pytest.fixture(scope="session")
def released_code(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The packages of the released version, to be run beside those of today."""
    return released.unpacked(tmp_path_factory.mktemp("released"))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """The long forms run where they are asked for by `-m`. Elsewhere they are left out, for a skip would say that
    something is missing here. Of the others the longest comes first: begun at the end, it would run alone."""
    if "soak" in config.option.markexpr:
        return
    long = {item for item in items if item.get_closest_marker("soak")}
    config.hook.pytest_deselected(items=[*long])
    items[:] = sorted((item for item in items if item not in long), key=lambda item: item.name != LONGEST)
