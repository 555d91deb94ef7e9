"""Measures branch coverage across processes, and lists the functions that never ran. `make coverage` does both.

    python -m tests.tools.uncovered COMMAND…    runs a command, and adds its coverage to build/coverage/
    python -m tests.tools.uncovered             prints the list, and writes build/coverage/data for `coverage html`

It measures each process of this virtual environment that inherits the variables and imports `site`. The trainers'
environments, bundles, `python -S` helpers, each `preexec_fn` and the mirror's remote endpoint are not measured.
"""

import json
import marshal
import os
import sys
import sysconfig
from collections import defaultdict
from contextlib import suppress
from io import BytesIO
from pathlib import Path

from coverage import Coverage

from tests.support.paths import ROOT

FOLDER = ROOT / "build/coverage"
PACKAGES = ("protocol", "storage", "node", "simulations", "client/spore")
LINE_BITS = 28  # see CTracer_record_pair in coverage.py


def measure(command: list[str]) -> None:
    """Replace this process with the command. The installed hook does nothing without the variable."""
    hook = Path(__file__).with_name("coverage_hook.py").read_text()
    packages = Path(sysconfig.get_path("purelib"))
    (packages / "spore_coverage_hook.py").write_text(hook)
    # Python reads these files in the order of their names, and the others may extend the path.
    (packages / "zz_spore_coverage.pth").write_text(
        'import os; "TEST_COVERAGE" in os.environ and __import__("spore_coverage_hook")\n'
    )
    FOLDER.mkdir(parents=True, exist_ok=True)
    os.environ["TEST_COVERAGE"] = os.pathsep.join([str(FOLDER), *(f"{ROOT / name}/**" for name in PACKAGES)])
    os.execvp(command[0], command)


def unpacked(branch: int) -> tuple[int, int]:
    """Return a branch's two lines. A negative line stands for the entry or the exit of a function."""
    rest, source = divmod(branch, 1 << LINE_BITS)
    signs, target = divmod(rest, 1 << LINE_BITS)
    return (-source if signs & 1 else source, -target if signs & 2 else target)


def recorded_branches() -> dict[str, set[tuple[int, int]]]:
    taken: dict[str, set[int]] = defaultdict(set)
    for path in FOLDER.glob("*.branches"):
        with BytesIO(path.read_bytes()) as records, suppress(EOFError):  # also after a record that a kill has cut off
            while True:
                for file, branches in marshal.load(records).items():
                    taken[file] |= branches
    return {file: set(map(unpacked, branches)) for file, branches in taken.items()}


def print_report() -> None:
    branches = recorded_branches()
    if not branches:
        raise SystemExit(f"{FOLDER} has no measurements; pass a command first")
    coverage = Coverage(data_file=FOLDER / "data", config_file=False, branch=True)
    coverage.get_data().add_arcs(branches)
    sources = [str(path) for name in PACKAGES for path in (ROOT / name).rglob("*.py")]
    percent = coverage.json_report(sources, outfile=str(FOLDER / "report.json"))
    count = 0
    for file, facts in json.loads((FOLDER / "report.json").read_text())["files"].items():
        for name, function in facts["functions"].items():
            if name and function["missing_lines"] and not function["executed_lines"]:
                print(f"{file}:{function['missing_lines'][0]} {name}")
                count += 1
    print(f"{count} functions never ran; {percent:.1f}% of the statements and branches did")


if __name__ == "__main__":
    if sys.argv[1:]:
        measure(sys.argv[1:])
    else:
        print_report()
