"""Settings for all tests, and the options that select the tiers of tests/tiers.py."""

import fcntl
import gc
import os
import shutil
import signal
import sys
import tempfile
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, find, settings, strategies

from node.base.host.fast_start import YOUNG_OBJECTS_MAX
from node.cli.demo import local_fleet
from node.cli.demo.local_fleet import LocalFleet
from node.copying.mirror.endpoint.state import IDENTITY, read_entry, roots_of, states_in
from tests import costs, tiers
from tests.support import known_faults
from tests.support.clusters import agents, forkserver, late_threads, released
from tests.support.clusters.own_network import own_network
from tests.support.clusters.set_ups import set_up, started_set_ups  # noqa: F401 - fixtures
from tests.support.disks import temp_disk
from tests.support.disks.home import imitate_home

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

# No installer may change the settings of this machine's systemd, and no agent may delay its shutdown.
os.environ["SYSTEMD_OFFLINE"] = "1"

# Unbuffered, `print` writes each argument separately, and a message of spore may land inside a trainer's line.
os.environ.pop("PYTHONUNBUFFERED", None)
os.environ.pop("SPORE_TO", None)  # the tests of `spore rm` would delete from a real bucket

LocalFleet.popen = forkserver.popen
gc.set_threshold(YOUNG_OBJECTS_MAX)  # as in the agent

# The time that an example takes depends on the machine's load, so it must not fail a test.
settings.register_profile("no deadlines", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("no deadlines")


@pytest.fixture(scope="session")
def released_code(tmp_path_factory):
    """A directory with the packages of the last release."""
    return released.unpacked(tmp_path_factory.mktemp("released"))


@pytest.fixture
def public_rentals(monkeypatch):
    """Give every simulated rental an address, for a pinned seed that found its bug in such a fleet."""
    monkeypatch.setattr("simulations.workloads.fleets.NAT_SHARE", 0.0)


@pytest.fixture
def monkeypatch(tmp_path, monkeypatch):
    """Undo the patches before pytest deletes `tmp_path`, because many tests patch functions of `os`."""
    return monkeypatch


def pytest_addoption(parser):
    parser.addoption("--tier", choices=tiers.TIERS, help="run the tests of one tier, except those with a deadline")
    parser.addoption("--up-to", choices=tiers.TIERS, help="run the tests of this tier and of all cheaper ones")
    parser.addoption("--deadlines", action="store_true", help="run the tier's tests with a deadline instead")
    parser.addoption("--step", choices=[*tiers.RELEASE_STEPS, tiers.NO_STEP], help="run one step of the long tier")
    parser.addoption("--costs", type=Path, metavar="FILE", help="write each test's CPU time and duration as JSON")
    parser.addoption(
        "--late-threads", metavar="SEED", help="delay some results of the agents' threads; a number or `new`"
    )


class EarlyFailures:
    """Prints each failure at once, because the summary of a long run comes much later, or never if it is stopped."""

    def pytest_runtest_logreport(self, report):
        if report.failed:
            print(f"\nFAILED {report.nodeid}\n{report.longreprtext}", file=sys.__stdout__, flush=True)


def pytest_configure(config):
    home = tempfile.TemporaryDirectory(prefix="spore-home-", ignore_cleanup_errors=True)
    config.add_cleanup(home.cleanup)
    imitate_home(Path.home(), Path(home.name))
    os.environ["HOME"] = home.name
    config.pluginmanager.register(costs.CostMeter())
    if hasattr(config, "workerinput"):
        return
    if config.option.late_threads:  # the workers inherit the environment
        seed = late_threads.new_seed() if config.option.late_threads == "new" else int(config.option.late_threads)
        os.environ.update(late_threads.environment(seed))
        print(f"The agents' threads are late: --late-threads={seed}", flush=True)
    is_quick = config.option.tier == "quick"
    config.pluginmanager.register(costs.CostReport(names_costly_tests=is_quick, path=config.option.costs))
    if config.option.tier is not None:
        config.pluginmanager.register(EarlyFailures())


def selects_soak(config) -> bool:
    return "soak" in config.option.markexpr.replace("not soak", "")


def pytest_sessionstart(session):
    if session.config.option.tier == "gate" and os.geteuid() != 0:
        raise pytest.UsageError("the gate needs root, because it gives each test a network namespace")
    needs_disk = session.config.option.tier in ("gate", "system", "extended", "long") or selects_soak(session.config)
    if needs_disk and (shortage := temp_disk.shortage()):
        raise pytest.UsageError(shortage)


def pytest_terminal_summary(terminalreporter, exitstatus):
    """Name a disk that has filled up during a failed run."""
    if exitstatus == pytest.ExitCode.TESTS_FAILED and (shortage := temp_disk.shortage()):
        terminalreporter.write_line(f"A possible cause of the failures: {shortage}", red=True)


def pytest_ignore_collect(collection_path, config):
    if not collection_path.match("test_*.py"):
        return None
    if config.option.tier is not None and not tiers.may_have_tests(collection_path, config.option.tier):
        return True
    if config.option.deadlines and "deadline" not in tiers.markers_in(collection_path):
        return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one worker rewrite the assertions of a new file. The others wait, and then load the cached result."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        with suppress(OSError):  # NFS locks only files that are open for writing
            fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


def is_selected(item, config) -> bool:
    """Without `--tier`, every test is selected except the soak tests, which `-m` must name."""
    markers = [marker for marker in item.iter_markers() if tiers.applies_to(marker, item.name)]
    names = {marker.name for marker in markers}
    if config.option.up_to:
        return tiers.TIERS.index(tiers.tier_of(item.path, names)) <= tiers.TIERS.index(config.option.up_to)
    if config.option.tier is None:
        return "soak" not in names or selects_soak(config)
    if ("deadline" in names) != config.option.deadlines:
        return False
    if config.option.step not in (None, tiers.step_of(markers)):
        return False
    return tiers.tier_of(item.path, names) == config.option.tier


def pytest_collection_modifyitems(config, items):
    others = {item for item in items if not is_selected(item, config)}
    config.hook.pytest_deselected(items=[*others])
    items[:] = [item for item in items if item not in others]
    items.sort(key=lambda item: not item.nodeid.startswith("tests/stress/"))  # the longest tests start first


def pytest_collection_finish():
    # Hypothesis creates its random generator on first use, and warns unless `gc.get_referrers` finds its owner, which
    # is impossible once that owner is frozen.
    find(strategies.none(), lambda _: True, settings=settings(database=None))
    gc.freeze()  # the modules and the collected tests are permanent, so the collector can skip them


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with own_network(item) if item.config.option.tier == "gate" else nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Fail a skip where every test must run, report a known fault, and add the agents' logs to a failure."""
    report = yield
    may_skip = item.config.option.tier in (None, "gate", "system", "extended") and not os.environ.get("CI")
    if report.skipped and not may_skip:
        report.outcome, report.longrepr = "failed", f"this test must not be skipped here: {report.longrepr[-1]}"
    known_faults.report_as_expected_failure(report)
    if report.failed:
        report.sections += [(str(fleet.folder), agents.logged_problems(fleet)) for fleet in agents.CLUSTERS]
    return report


@pytest.fixture(scope="session", autouse=True)
def own_ports() -> None:
    """Give each worker ports of its own. Two workers that reach the same port would collide in test after test."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    local_fleet._ports = (port for port in local_fleet._all_ports() if port % workers == worker)


@pytest.fixture(scope="session", autouse=True)
def without_leftover_states(tmp_path_factory):
    """Delete the state directories of this session's mirrors and downloads, which are outside `tmp_path`."""
    yield
    top = tmp_path_factory.getbasetemp()
    for root in roots_of(str(top)):
        for state, destination in states_in(root):
            if Path(destination).is_relative_to(top):
                with suppress(OSError):
                    Path(root, read_entry(state, IDENTITY)).unlink()
                shutil.rmtree(state, ignore_errors=True)
