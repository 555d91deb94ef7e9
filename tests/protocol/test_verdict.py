"""The verdict fails closed: each piece of evidence is necessary, and only an explicit pattern waives a file."""

from dataclasses import replace

import pytest

from protocol.errors import NO_REASON, Code, Reason
from protocol.verdict import (
    CopyReport,
    Evidence,
    FileGroup,
    FileReport,
    MemberVerdict,
    Shortfall,
    decide,
    evidence_of_run,
)
from tests.support.core.cores import record

MODEL = record("model/models/best.pth", 1)
LOGS = FileGroup("logs", "logs/a.log", 3)
PROVEN = Evidence(CopyReport(complete=True, confirmed=1), FileReport(complete=True), store_trouble="")
SHORT = CopyReport(complete=True, shortfalls=(Shortfall(MODEL, "nobody confirms it"),))


def test_complete_evidence_is_a_yes_and_no_evidence_is_a_no():
    assert (decide(PROVEN).safe, decide(PROVEN).why) == (True, "")
    assert not decide(Evidence()).safe


@pytest.mark.parametrize(
    ("flaw", "reason"),
    [
        ({"copies": CopyReport()}, "copies were not all checked"),
        ({"copies": SHORT}, "model/models/best.pth: nobody confirms it"),
        ({"copies": SHORT, "backup_troubles": {MODEL.key: "s3://b is down"}}, "nobody confirms it; s3://b is down"),
        ({"files": FileReport(True, {"models/new.pth": "the disk is full"})}, "models/new.pth: the disk is full"),
        ({"store_trouble": "the root hangs"}, "the root hangs"),
        ({"store_trouble": Evidence().store_trouble}, "not checked in time"),
        ({"required_backups": {MODEL.name: "not uploaded"}}, "model/models/best.pth: not uploaded"),
        ({"group": {"gpu-2": MemberVerdict()}}, "gpu-2: it did not answer in time"),
    ],
)
@pytest.mark.parametrize("ignore", [(), ("*",)])
def test_each_flaw_is_a_no_that_no_pattern_waives(flaw, reason, ignore):
    verdict = decide(replace(PROVEN, ignore=ignore, **flaw))
    assert not verdict.safe
    assert reason in verdict.why


def test_a_bucket_that_confirms_a_version_makes_up_for_the_fleet():
    assert decide(replace(PROVEN, copies=SHORT, backed_up={MODEL.key})).safe


@pytest.mark.parametrize(
    ("ignore", "safe"), [((), False), (("logs/a.log",), False), (("*.log",), False), (("logs/*",), True)]
)
def test_a_pattern_must_cover_every_file_of_a_group(ignore, safe):
    verdict = decide(replace(PROVEN, files=FileReport(True, unprotected=[LOGS]), ignore=ignore))
    assert (verdict.safe, verdict.unprotected) == (safe, () if safe else (LOGS,))


@pytest.mark.parametrize("pattern", ["logs/?", "logs/[!a]*", "*[!g]"])
def test_a_wildcard_that_matches_only_some_names_does_not_cover_a_directory(pattern):
    assert not decide(replace(PROVEN, files=FileReport(True, unprotected=[LOGS]), ignore=[pattern])).safe


@pytest.mark.parametrize(("ignore", "safe"), [((), False), (("logs/*",), False), (("*",), True)])
def test_only_the_pattern_for_everything_waives_an_incomplete_scan(ignore, safe):
    assert decide(replace(PROVEN, files=FileReport(), ignore=ignore)).safe is safe


def test_a_yes_counts_the_ephemeral_only_artifacts_of_the_whole_group():
    copies, group = CopyReport(complete=True, ephemeral_only=2), {"gpu-2": MemberVerdict(True, "", 3)}
    verdict = decide(replace(PROVEN, copies=copies, group=group))
    assert (verdict.safe, verdict.ephemeral_only) == (True, 5)


def test_a_run_is_safe_with_a_durable_snapshot_that_lacks_only_what_a_failed_command_has_torn():
    torn = {"step-9": Reason(Code.CHECKPOINT_INCOMPLETE, "it is cut off")}
    few = Reason(Code.UNDER_REPLICATED, "too few copies")
    assert decide(evidence_of_run({}, NO_REASON, torn=())).safe
    assert decide(evidence_of_run(torn, NO_REASON, torn=torn)).safe
    assert decide(evidence_of_run(torn, few, torn=())).why == "step-9: it is cut off"
    assert decide(evidence_of_run(torn, few, torn=torn)).why.code is Code.UNDER_REPLICATED
    assert not decide(evidence_of_run({"log": Reason(Code.QUEUED, "it is being read")}, NO_REASON, ["log"])).safe


def test_files_that_the_verifier_has_not_checked_are_not_safe():
    assert not decide(replace(PROVEN, files=FileReport(True, awaits_verifier=True), ignore=["*"])).safe
