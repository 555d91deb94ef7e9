"""Tests that a member withholds git-ignored files, and the output and command lines of other nodes, from a guest."""

from dataclasses import replace

import pytest

from protocol import messages as m
from protocol.composites import WITHHELD_MARK, Meta
from protocol.replication import withholding
from protocol.runs.reports import Report, declared, report_of
from protocol.scope import Access, is_withheld
from tests.support.core.cores import Bench, holding, record, sent
from tests.support.core.guests import SCOPE, scanned, visit

POSITION = "0123456789abcdef/00000001"
WITHHELD = [
    (f"spore-part/watch/run7/{POSITION}", (WITHHELD_MARK,)),
    (f"spore-part/watch/run7/spore-output-0/{POSITION}", ()),
    (f"spore-index/watch/run7/spore-output-0/{POSITION}", ()),
]


@pytest.mark.parametrize(("name", "meta"), WITHHELD)
def test_a_guest_learns_of_withheld_content_and_may_download_only_its_own(name: str, meta: Meta) -> None:
    theirs = record(name, 1, "beta", meta=meta)
    alpha = Bench().has(theirs, holding("beta", 1)).boot()
    visit(alpha, "gpu1")
    listing = sent(scanned(alpha, alpha.hears("gpu1", m.ScopeWanted(first=True))), m.RowsMessage)
    assert [found for _, message in listing for found in message.rows.holdings] == [holding("beta", 1)]
    access = Access("gpu1", SCOPE, alpha.fleet)
    assert not access.may_read_content([theirs])
    assert access.may_read_content([replace(theirs, origin="gpu1")])

    alias = replace(theirs, name="spore-part/watch/run7/fedcba9876543210/00000001", origin="gpu1", meta=())
    alpha.told("gpu1", alias)
    assert alpha.catalog.record(alias.key) is None


def test_the_copy_of_an_open_file_is_not_taken_for_an_ignored_one() -> None:
    assert not is_withheld(record("model/a.pt", 1, "beta", meta=(withholding.WITHHELD_MARK,)), "gpu1")


def test_a_guest_gets_only_its_own_command_lines() -> None:
    events = {node: declared("run7", Report(n, "aa", command=node)) for n, node in enumerate(("gpu0", "gpu1"))}
    alpha = Bench().has(*(record(each.name, 0, node, meta=each.meta) for node, each in events.items())).boot()
    visit(alpha, "gpu1")
    listing = sent(scanned(alpha, alpha.hears("gpu1", m.ScopeWanted(first=True))), m.RowsMessage)
    reports = filter(None, (report_of(found) for _, message in listing for found in message.rows.records))
    assert {report.node: report.command for report in reports} == {"gpu0": "", "gpu1": "gpu1"}
