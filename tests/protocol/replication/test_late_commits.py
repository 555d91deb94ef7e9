"""The core can read a commit's rows before it learns that the commit has ended."""

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from tests.support.core.cores import Bench, holding, only, pending_of, transfer_to


def test_receipts_count_if_a_repair_has_sent_a_version_before_its_commit_was_reported() -> None:
    alpha = Bench().boot().connect("beta", "gamma")
    (log,) = only(alpha.handle(alpha.put("model/best.pth", 1)), f.Log)
    version = log.entry.record
    committed = alpha.write_unreported()
    alpha.core.repair.add(version, ())  # as the periodic scan does for a version that lacks copies
    alpha.handle(e.Timer("tick"))
    for peer in ("beta", "gamma"):
        transfer = transfer_to(alpha, peer)
        alpha.handle(e.Received(peer, m.Take(transfer, ("",), ((),))))
        alpha.handle(e.Received(peer, m.Receipt(transfer, (holding(peer, 1),))))
    alpha.done(committed)
    (answer,) = only(alpha.done(e.Await(1, version.name, 2, 0, 0)), f.Answer)
    assert (answer.copies, pending_of(alpha, version)) == (2, None)
