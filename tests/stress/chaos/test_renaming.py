"""No word in a name decides what a run keeps, returns or stops. tests/stress/README.md describes the test."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.stress.renaming.kinds import EXIT_CODES, KINDS, VOCABULARIES
from tests.stress.renaming.playing import Case, play
from tests.support.clusters.agents import ROUTING, running

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    """Two members with the default intervals."""
    with running({"a": {"provider": "one"}, "b": {"provider": "two"}}, **dict.fromkeys(ROUTING)) as started:
        yield started
        for node in started.nodes:
            started.kill(node)  # a clean stop would wait for the other node


@pytest.mark.ci(cases=["later_fold-preempted"])
@pytest.mark.parametrize("ending", EXIT_CODES)
@pytest.mark.parametrize("kind", KINDS)
def test_a_program_has_the_required_outcome_under_any_names(
    fleet: LocalFleet, tmp_path: Path, kind: str, ending: str
) -> None:
    """The six cases run at the same time, because each waits more than it computes."""
    forms = (False, True)
    cases = [Case(kind, ending, words, starts_over) for starts_over in forms for words in VOCABULARIES]
    with ThreadPoolExecutor(len(cases)) as pool:
        played = [pool.submit(play, case, fleet, tmp_path / str(number)) for number, case in enumerate(cases)]
    reports = [each.result() for each in played]

    if problems := [report.problem for report in reports if report.problem]:
        pytest.fail("\n".join([f"{len(problems)} of {len(cases)} cases of {kind} fail", *problems]), pytrace=False)
    for starts_over in forms:
        verdicts = {str(each.case): tuple(each.verdicts) for each in reports if each.case.starts_over == starts_over}
        assert len(set(verdicts.values())) == 1, verdicts
