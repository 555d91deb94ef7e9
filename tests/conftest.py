"""Settings for all tests, and the split into the tiers of `make test`, `make test-system` and `make soak`."""

import gc
import os
import signal
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from node.demo.local_fleet import LocalFleet
from node.host.fast_start import YOUNG_OBJECTS_MAX
from tests.support import agents, forkserver, released, temp_disk
from tests.support.paths import ROOT

# A runner that a script starts in the background ignores SIGINT, and so would every program that a test interrupts.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # under nohup; children do not inherit a handler
    signal.signal(signal.SIGHUP, lambda *_: None)

# The clouds' libraries query metadata addresses by default. No test and no process that a test starts may do that.
os.environ.update(
    AWS_EC2_METADATA_DISABLED="true",
    NO_GCE_CHECK="true",
    GCE_METADATA_HOST="127.0.0.1:0",  # no server can have port 0
    GCE_METADATA_IP="127.0.0.1:0",
    AZURE_TOKEN_CREDENTIALS="EnvironmentCredential",
    AZURE_POD_IDENTITY_AUTHORITY_HOST="http://127.0.0.1:0",
)

LocalFleet.popen = forkserver.popen
gc.set_threshold(YOUNG_OBJECTS_MAX)  # as in the agent

# Files in which every test is a system test. The quick tier does not import them, because their libraries may be
# absent.
SYSTEM_FILES = (
    "chaos/*",
    "compat/*",
    "deploy/*",
    "e2e/*",
    "client/test_client_packaging.py",
    "client/test_client_trainers.py",
    "node/backup/*",
    "node/cli/test_cli_completion.py",
    "node/cli/test_cli_service.py",
    "node/dashboard/test_browser.py",
    "node/mirror/test_mirror_sending.py",
    "node/objectstore/*",
    "node/transfer/*",
    "node/transports/*",
)
SYSTEM_MARKERS = ("system", "root", "processes")

# The time that an example takes depends on the machine's load, so it must not fail a test.
settings.register_profile("no deadlines", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("no deadlines")


@pytest.fixture(scope="session")
def released_code(tmp_path_factory):
    """A directory with the packages of the first release."""
    return released.unpacked(tmp_path_factory.mktemp("released"))


@pytest.fixture
def monkeypatch(tmp_path, monkeypatch):
    """Undo the patches before pytest deletes `tmp_path`, because many tests patch functions of `os`."""
    return monkeypatch


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("quick", "system"), help="run only the tests of `make test` or of the rest")


def selects_soak(config) -> bool:
    return "soak" in config.option.markexpr.replace("not soak", "")


def pytest_sessionstart(session):
    if (session.config.option.tier == "system" or selects_soak(session.config)) and (shortage := temp_disk.shortage()):
        raise pytest.UsageError(shortage)


def pytest_terminal_summary(terminalreporter, exitstatus):
    """Name a disk that has filled up during a failed run."""
    if exitstatus == pytest.ExitCode.TESTS_FAILED and (shortage := temp_disk.shortage()):
        terminalreporter.write_line(f"A possible cause of the failures: {shortage}", red=True)


def in_system_file(path: Path) -> bool:
    return any(fnmatchcase(str(path), f"{ROOT}/tests/{pattern}") for pattern in SYSTEM_FILES)


def tier_of(item) -> str:
    return "system" if in_system_file(item.path) or any(map(item.get_closest_marker, SYSTEM_MARKERS)) else "quick"


def pytest_ignore_collect(collection_path, config):
    return True if config.option.tier == "quick" and in_system_file(collection_path) else None


def pytest_collection_modifyitems(config, items):
    """Deselect other tiers, and soak tests unless `-m` names them."""
    if selects_soak(config):
        return
    others = {
        item for item in items if item.get_closest_marker("soak") or config.option.tier not in (None, tier_of(item))
    }
    config.hook.pytest_deselected(items=[*others])
    items[:] = [item for item in items if item not in others]


def pytest_collection_finish():
    gc.freeze()  # the modules and the collected tests are permanent, so the collector can skip them


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Turn a skip into a failure in the quick tier and in CI, where every test must run. Add logs to failures."""
    report = yield
    if report.skipped and (item.config.option.tier == "quick" or os.environ.get("CI")):
        report.outcome, report.longrepr = "failed", f"this test must not be skipped here: {report.longrepr[-1]}"
    if report.failed:
        report.sections += [(str(fleet.folder), agents.logged_problems(fleet)) for fleet in agents.CLUSTERS]
    return report
