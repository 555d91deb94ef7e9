"""Runs the same users' programs on earlier releases and on this tree, and compares their values and exit codes.

Each difference must be in `CORRECTIONS`, with the words in which the upgrade page tells that release's users of it.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.clusters.released import BEFORE_AGES, BEFORE_SOURCE_SYNCS, checked_out
from tests.support.paths import ROOT
from tests.support.programs import users

pytestmark = pytest.mark.system

COMMITS = {"0.6.0": BEFORE_AGES, "0.7.0": BEFORE_SOURCE_SYNCS}
TREE = "tree"
PROGRAMS = (users.helm_user, users.database_checker, users.alert_router, users.trainer, users.operator)
Program = Callable[[Path, Path], users.Values]


class Correction(NamedTuple):
    """The values that a release got wrong: for each, what the release returned and what this tree returns."""

    release: str
    program: Program
    quote: str
    values: dict[str, tuple[Any, Any]]


def routed(node: str, severity: str) -> dict[str, str]:
    return users.target_of(node) | {"severity": severity}


def without_and_with_labels(node: str, severity: str) -> tuple[dict[str, str], dict[str, str]]:
    return {"cluster": "fleet", "node": node, "severity": severity}, routed(node, severity)


SAVE = list(users.SHARDS)
CORRECTIONS = (
    Correction(
        "0.6.0",
        users.database_checker,
        "`spore.compare` accepts a database with the same rows and other bytes",
        {"same rows in other bytes": (False, True)},
    ),
    Correction(
        "0.6.0",
        users.alert_router,
        "`SporeMembersMissing` has the labels of the absent node",
        {"SporeMembersMissing": (routed("observer", "warn"), routed("node_down", "warn"))},
    ),
    Correction(
        "0.6.0",
        users.trainer,
        "all their files now arrive",
        {"rollouts of two hosts": (1, 2)},
    ),
    Correction(
        "0.6.0",
        users.trainer,
        "is stored, listed and delivered file by file",
        {
            "names of the saves": (2, 10),
            "where of a save": (0, 1),
            "get --newest of the settings": ((1, None), (0, "one file")),
        },
    ),
    Correction(
        "0.6.0",
        users.operator,
        "`members.down` and `spore_members_known` omit a vanished rental",
        {"down and known": ((2, 4), (1, 3))},
    ),
    Correction(
        "0.7.0",
        users.helm_user,
        "The Helm chart accepts an unquoted `1` again",
        {"one thread": (1, ["train", "1"]), "one epoch": (1, ["train", "--epochs", "1"])},
    ),
    Correction(
        "0.7.0",
        users.database_checker,
        "`spore.compare` no longer raises on a generated column",
        {
            "generated column": ("raises io_error", True),
            "generated column and one more row": ("raises io_error", False),
        },
    ),
    Correction(
        "0.7.0",
        users.alert_router,
        "The Prometheus alerts have their node's routing labels again",
        {
            "SporeWorkEnded": without_and_with_labels("task_stopped", "page"),
            "SporeAtRiskForLong": without_and_with_labels("at_risk", "page"),
            "SporeMembersMissing": without_and_with_labels("node_down", "warn"),
            "SporeDiskAtCap": without_and_with_labels("holder_full", "warn"),
            "SporeFileUnreadable": without_and_with_labels("file_unreadable", "page"),
            "SporeNotDelivered": without_and_with_labels("not_delivered", "warn"),
            "SporeDrainingForLong": without_and_with_labels("drained", "warn"),
            "SporeCertificateExpiring": without_and_with_labels("certificate_expiring", "page"),
        },
    ),
    Correction(
        "0.7.0",
        users.alert_router,
        "`SporeNotDelivered` also fires once for each file",
        {"files": ([], [("model/a.pt", "conflict")])},
    ),
    Correction(
        "0.7.0",
        users.trainer,
        "`get --newest` and `spore.newest` return a whole",
        {
            "get --newest": ((0, "one file"), (0, SAVE)),
            "get --newest of directories": ((1, None), (0, SAVE)),
            "spore.newest": ((True, "one file"), (True, SAVE)),
        },
    ),
    Correction(
        "0.7.0",
        users.trainer,
        "`get` and `wait` accept the directory's name again",
        {
            "get of a save": ((1, None), (0, SAVE)),
            "wait for a save": ([1], [0, "save/saves/step_200", True]),
            "spore.wait for a save": ("raises not_found", True),
        },
    ),
    Correction(
        "0.7.0",
        users.operator,
        "Files of no kind are a warning, so they no longer fail `doctor`",
        {"doctor beside a stray file": (1, 0)},
    ),
    Correction(
        "0.7.0",
        users.operator,
        "`members.absent` and `spore_members_expected` have the counts of 0.6.0",
        {"absent and expected": ((1, 3), (2, 4))},
    ),
)


@pytest.fixture(scope="module")
def values_of(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[Program, str], users.Values]]:
    """Runs each program once on each release."""
    top = tmp_path_factory.mktemp("releases")

    @cache
    def code_of(release: str) -> Path:
        if release == TREE:
            return ROOT
        (top / release).mkdir()
        return checked_out(top / release, COMMITS[release])

    @cache
    def run(program: Program, release: str) -> users.Values:
        folder = top / f"{program.__name__}-{release}"
        folder.mkdir()
        return program(code_of(release), folder)

    yield run
    shutil.rmtree(top)


@pytest.mark.ci(cases=["helm_user-*", "database_checker-*", "alert_router-*"])
@pytest.mark.release("upgrades")
@pytest.mark.parametrize("release", COMMITS)
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_gets_the_same_values_except_for_the_corrections(
    program: Program, release: str, values_of: Callable[[Program, str], users.Values]
) -> None:
    before = values_of(program, release)
    after = values_of(program, TREE)
    print(f"{release}: {before}\nthis tree: {after}")
    pairs = {name: (before.get(name), after.get(name)) for name in before | after}
    differences = {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}
    listed = [each.values for each in CORRECTIONS if (each.program, each.release) == (program, release)]
    assert differences == {name: pair for values in listed for name, pair in values.items()}
