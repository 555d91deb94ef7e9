"""Lets two cores compare and exchange their rows."""

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.gossip.rumors import pages
from protocol.sketch.cells import PREFIX_CELLS
from protocol.values import Record
from tests.support.core.cores import Bench, record


def ready(*rows: Record, node: str = "alpha") -> Bench:
    """Return a node with these records and a session to every peer, long after its last change."""
    bench = Bench(node).boot().connect("beta" if node == "alpha" else "alpha", "gamma")
    bench.has(*rows)
    bench.tick(60_000)
    return bench


def records(first: int, count: int) -> list[Record]:
    return [record(f"checkpoint/{number}", number, origin="delta") for number in range(first, first + count)]


def cells(bench: Bench, count: int = PREFIX_CELLS) -> m.CellsMessage:
    return m.CellsMessage(bench.catalog.sketch().cells(0, count))


def performed(bench: Bench, effect: f.Effect) -> list[m.Message]:
    """Return the messages that a driver sends for this effect."""
    match effect:
        case f.Send():
            return [effect.message]
        case f.StreamRows(only=None):
            return [m.RowsMessage(page, backlog=True) for page in bench.catalog.rows_pages()]
        case f.StreamRows():
            return [m.RowsMessage(page, effect.backlog) for page in pages(bench.catalog.rows_of(effect.only))]
        case f.StreamPrints():
            return list(bench.catalog.fingerprint_pages())
        case f.ComparePrints():
            rows, lacking = bench.catalog.compare(effect.prints)
            messages: list[m.Message] = [m.RowsMessage(page, backlog=True) for page in pages(rows)] if rows else []
            return [*messages, m.Lacking(lacking, backlog=True)] if lacking else messages
        case _:
            return []


def converse(alpha: Bench, beta: Bench, first: m.Message) -> list[m.Message]:
    """Exchange messages, starting with alpha's `first`, until neither node answers. Returns them all."""
    said: list[m.Message] = []
    waiting: list[tuple[Bench, Bench, m.Message]] = [(alpha, beta, first)]
    while waiting:
        sender, receiver, message = waiting.pop(0)
        said.append(message)
        assert len(said) < 2_000, "they never end"
        out = receiver.done(e.Received(sender.node, message))
        for effect in out:
            if getattr(effect, "peer", None) == sender.node:
                waiting += [(receiver, sender, answer) for answer in performed(receiver, effect)]
    return said


def same(alpha: Bench, beta: Bench) -> bool:
    known = [{row for page in bench.catalog.rows_pages() for row in page.records} for bench in (alpha, beta)]
    return known[0] == known[1]
