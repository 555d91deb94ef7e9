"""The results of users' programs that an earlier release got wrong, with the upgrade page's words for each."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.clusters.released import BEFORE_AGES, BEFORE_SOURCE_SYNCS
from tests.support.programs import users

COMMITS = {"0.6.0": BEFORE_AGES, "0.7.0": BEFORE_SOURCE_SYNCS}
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
