"""Tests what `spore run` prints about its run, and which command line the cluster gets."""

from random import Random

import pytest

from node.run.agent.alerting import AlertPrinter
from node.run.command.redaction import command_line
from node.run.rehearsal import report
from node.run.rehearsal.findings import Findings, Result
from protocol.runs.texts import COMMAND_BYTES_MAX


def test_an_alert_is_printed_once_for_each_cause_and_then_its_recovery() -> None:
    said: list[str] = []
    printer = AlertPrinter("run7", said.append)
    full, slow = {"at_risk full": "full"}, {"at_risk slow": "slow"}
    for alerts in ({}, full, {"at_risk full": "still full"}, None, slow, full, {}, {}, full):
        printer.print_new({"alerts": alerts})
    recovery = "run7 is protected again: its newest save is durable"
    assert said == ["warning: full", "warning: slow", recovery, "warning: full"]


@pytest.mark.parametrize(
    ("words", "shown"),
    [
        (["train", "--hub_token", "s3cr3t", "--lr", "1"], "train --hub_token *** --lr 1"),
        (["train", "--api-key=s3cr3t x", "db.password=s3cr3t"], "train --api-key=*** db.password=***"),
        (["sh", "-c", 'HF_TOKEN="s3 cr3t" train --secret s3cr3t; ls'], "sh -c 'HF_TOKEN=*** train --secret ***; ls'"),
        (["get", "https://me:s3cr3t@host/a?signature=s3cr3t"], "get https://***@host/a?***"),
        (["sh", "-c", "wandb login --relogin s3cr3t; ls"], "sh -c 'wandb login --relogin ***; ls'"),
        (["train", '{"api_key": "s3cr3t", "lr": 1}'], """train '{"api_key": ***, "lr": 1}'"""),
        (["curl", "-H", "Authorization: Bearer s3cr3t"], "curl -H 'Authorization: Bearer ***'"),
        (["train", "--tokenizer", "gpt2", "--max_tokens=5"], "train --tokenizer gpt2 --max_tokens=5"),
        (["echo", "\x1b[2J\udcff"], "echo '?[2J?'"),
    ],
)
def test_a_command_line_has_no_values_that_are_named_like_secrets(words: list[str], shown: str) -> None:
    assert command_line(words) == shown


@pytest.mark.parametrize("seed", range(5))
def test_any_command_line_becomes_short_and_printable(seed: int) -> None:
    random, pieces = Random(seed), ["-", "key", "=", " ", "'", "://", "@", "?", "\n", "\udc80", "é" * 90]
    for _ in range(50):
        words = ["".join(random.choices(pieces, k=random.randrange(20))) for _ in range(random.randrange(9))]
        shown = command_line(["train", "--token", "s3cr3t", *words])
        assert shown.isprintable()
        assert len(shown.encode()) <= COMMAND_BYTES_MAX
        assert "s3cr3t" not in shown


def test_a_rehearsal_says_what_its_saves_do_not_fit() -> None:
    findings = Findings(Result.RESUMED, "step-1", save_bytes=1 << 30)
    fit = {"space_bytes": 8 << 30, "quota_bytes": 4 << 30, "shortages": []}
    assert "has space for 4.0 GiB" in "".join(report.describe(findings, fit))
    short = fit | {"shortages": [{"message": "it is too large", "remedy": "add a node"}]}
    assert "warning        it is too large" in report.describe(findings, short)
