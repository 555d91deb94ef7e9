"""Shuts down a real systemd in namespaces, for every way of starting spore on a virtual machine."""

import subprocess
import sys

import pytest

from tests.stress.fleet.__main__ import missing
from tests.stress.shutdowns.cases import CASES
from tests.support.orphans import die_with_the_parent
from tests.support.paths import ROOT
from tests.tools.built_bundle import built_bundle

pytestmark = [pytest.mark.root, pytest.mark.system]

IN_CI = {"tunnel-root", "user-data-user"}


@pytest.mark.slow(cases=sorted(CASES.keys() - IN_CI))
@pytest.mark.release("shutdowns")
@pytest.mark.parametrize("case", CASES)
def test_a_real_shutdown_loses_nothing(case: str) -> None:
    if why := missing():
        pytest.skip(why)
    command = [sys.executable, "-m", "tests.stress.shutdowns", case, str(built_bundle())]
    subprocess.run(command, cwd=ROOT, check=True, preexec_fn=die_with_the_parent)
