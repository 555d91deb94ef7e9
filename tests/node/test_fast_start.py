"""Tests the shortcuts of an agent's imports, in a new process because they change the interpreter."""

import subprocess
import sys

from tests.support.paths import ROOT

SCRIPT = """
import copy, dataclasses, gc, os, sys
from node.host.fast_start import importing_agent, prepare_process

os.environ["SSL_CERT_FILE"] = "the user's"
prepare_process()
with importing_agent():
    import node.daemon

assert gc.isenabled() and os.environ["SSL_CERT_FILE"] == "the user's"

# `requests` creates a TLS context at import, which would trust nobody. The others are slow.
unwanted = {"requests", "numpy", "prometheus_client", "psutil", "rich", "importlib.metadata", "node.objectstore.s3"}
assert not unwanted & set(sys.modules), unwanted & set(sys.modules)

for slots in (False, True):
    @dataclasses.dataclass(frozen=True, slots=slots, order=True)
    class Point:
        x: int
        y: tuple = dataclasses.field(default_factory=tuple)

    class Child(Point):
        pass

    assert Child(1).x == 1 and "__init__" not in vars(Child) and type(vars(Point)["__init__"]).__name__ == "function"
    assert len({Point(1), Point(1), Point(2)}) == 2 and Point(1) < Point(2) and repr(Point(1)) == "Point(x=1, y=())"
    assert dataclasses.replace(Point(1), x=2) == copy.deepcopy(Point(2))
    try:
        Point(1).x = 2
    except dataclasses.FrozenInstanceError:
        print("frozen")
"""


def test_deferred_code_behaves_as_usual_and_an_idle_agent_imports_nothing_slow() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.stderr, done.stdout) == ("", "frozen\nfrozen\n")
