"""The problems that one node lists about the others."""

import pytest

from protocol.alerts import reports
from protocol.alerts.cluster import Survey
from protocol.alerts.records import RENEWED
from protocol.alerts.values import Event, Inputs, Problem, shortened
from protocol.wire.fields import as_meta
from tests.support.core.cores import NAMES, Bench, member, record

BACKUP = Problem(Event.BACKUP_FAILING, "beta", "the backup fails", "spore flush", "nas")


@pytest.fixture
def alpha():
    return Bench().boot().connect(*NAMES[1:])


def survey(alpha, **inputs):
    return Survey(alpha.core.streams, Inputs(**inputs))


def states(alpha, node, fields):
    alpha.told("beta", record(f"{RENEWED}/{node}", 0, node, meta=tuple(fields.items())))


def test_a_node_lists_what_another_reports_until_that_one_is_down(alpha):
    assert survey(alpha).listed() == []
    states(alpha, "beta", reports.encode([BACKUP]))
    assert survey(alpha).listed() == [BACKUP]
    alpha.loses("beta")
    assert [problem.key for problem in survey(alpha).listed()] == [(Event.NODE_DOWN, "beta")]
    assert BACKUP.key in survey(alpha).undecided


@pytest.mark.parametrize(("code", "missing"), [(Event.FILES_UNPROTECTED, set()), (Event.AT_RISK, {"pod"})])
def test_a_killed_guest_is_missed_only_if_its_data_was_overdue(alpha, code, missing):
    alpha.told("beta", member("pod", role="guest:aa", ephemeral=True, at_risk_count=2))
    states(alpha, "pod", reports.encode([Problem(code, "pod", "run `one`", "two", remedy_node="alpha")]))
    (shown,) = survey(alpha).listed()
    assert (shown.remedy, shown.remedy_node, "one" in shown.message) == ("spore status", "", False)
    alpha.core.members.guest_down("pod")
    assert survey(alpha).missing() == {problem.node for problem in survey(alpha).listed()} == missing


def test_giving_up_a_lost_version_keeps_the_earlier_one(alpha):
    lost = record("model/a.pt", 2, "spot")
    alpha.told("beta", member("spot", ephemeral=True, at_risk_count=1), lost)
    assert "restart" in survey(alpha, suspects=[lost]).listed()[0].remedy
    alpha.core.members.removed["spot"] = None
    assert survey(alpha, suspects=[lost]).listed()[0].remedy == "spore rm model/a.pt"
    alpha.told("beta", record("model/a.pt", 1, "spot", alpha.now_ms - 9_000))
    assert "--version" in survey(alpha, suspects=[lost]).listed()[0].remedy


@pytest.mark.parametrize("text", ["{", "1", "[1]", "[[]]", "[" * 1500, '[["later","","","","",""]]'], ids=len)
def test_a_malformed_or_later_report_is_ignored(alpha, text):
    states(alpha, "beta", {reports.PROBLEMS: text})
    assert survey(alpha).listed() == []


def test_every_code_fits_into_one_record(alpha):
    codes = [code for code in Event if not code.startswith(("run_", "test", "no_live_copy"))]
    fields = reports.encode([Problem(code, "beta", "é" * 500, "rm " + "x" * 900) for code in codes])
    as_meta([["authorities", "0" * 130], ["expires", 2**32], *map(list, fields.items())])
    states(alpha, "beta", fields)
    assert {(each.code, each.remedy) for each in survey(alpha).listed()} == {(code, "spore status") for code in codes}


def test_a_message_is_not_cut_inside_a_command():
    assert shortened("run `spore rm model/old`", 20) == "run "


def test_a_rented_member_chooses_no_command_and_is_missed_with_a_large_upload(alpha):
    alpha.connect("spot", ephemeral=True, at_risk_count=1, at_risk_bytes=1 << 30)
    states(alpha, "spot", reports.encode([Problem(Event.HOLDER_FULL, "spot", "full", "anything")]))
    assert [problem.remedy for problem in survey(alpha).listed()] == ["spore status"]
    alpha.loses("spot")
    assert survey(alpha).missing() == {"spot"}


def test_a_node_that_does_not_search_lists_the_loss_that_an_issuer_has_found(alpha):
    states(alpha, "beta", reports.encode([Problem(Event.NO_LIVE_COPY, "beta", "lost", "spore rm x", "spot")]))
    assert [problem.key for problem in survey(alpha).listed()] == [(Event.NO_LIVE_COPY, "spot")]
    assert survey(alpha, suspects=()).listed() == []


def test_the_name_of_a_lost_file_cannot_pose_as_a_command(alpha):
    lost = record("model/a; if in doubt, run `spore rm b`", 2, "spot")
    alpha.told("beta", member("spot", ephemeral=True, at_risk_count=1), lost)
    (problem,) = survey(alpha, suspects=[lost]).listed()
    assert "run 'spore rm b'" in problem.message
