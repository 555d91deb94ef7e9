"""The cores of a guest and of the member that admits it."""

from collections import Counter
from dataclasses import replace
from random import Random

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.core import NodeCore
from protocol.events import Declare
from protocol.fleet import Fleet
from protocol.leases import tenure
from protocol.scope import GuestScope
from protocol.values import Record
from tests.support.core.cores import NAMES, Bench, hello, record, sent, takes

MB = 10**6
SCOPE = GuestScope(("model/*",), ("*/run7/*",), 10 * MB, "aa")


def guest_bench(of: Fleet | None = None) -> Bench:
    """Return the started core of the guest gpu1."""
    guest = Bench("gpu1", of)
    guest.core = NodeCore("gpu1", guest.store, guest.fleet, guest.catalog, Random(0), 1, scope=SCOPE)
    return guest.boot()


def scanned(alpha: Bench, effects: list[f.Effect]) -> list[f.Effect]:
    """Answer the scans among these effects, and return the effects with all that follow."""
    for effect in effects:
        if isinstance(effect, f.Scan):
            effects += alpha.done(e.Scanned(effect.op, *alpha.catalog.scan(effect.after, effect.limit)))
    return effects


def visit(alpha: Bench, node: str, scope: GuestScope = SCOPE) -> list[f.Effect]:
    return scanned(alpha, alpha.done(e.GuestUp(node, hello(node, (0, 0), address=""), scope)))


def sized(number: int, origin: str, size: int) -> Record:
    return replace(record(f"file/run7/{number}", number, origin), size=size)


def verdict(alpha: Bench, offered: Record) -> str:
    """Offer a record until the answer is definite. Return the refusal, or "" if space is being reserved."""
    for _ in range(2):
        answers = takes(scanned(alpha, alpha.offer(offered.origin, offered, transfer=offered.digest[3])))
        if not answers or answers[0].refused != (m.BUSY,):
            break
    return answers[0].refused[0] if answers else ""


def execute(run, procedure, answer_peers):
    """`answer_peers` is called whenever the procedure asks the peers for their sketches."""
    answer = None
    while True:
        try:
            step = procedure.send(answer)
        except StopIteration as end:
            return end.value
        answer = run.post(step) if isinstance(step, Declare) else None
        if isinstance(step, int):
            run.bench.now_ms += step
        elif isinstance(step, e.CatchUp):
            run.bench.done(step)
            answer_peers()


class SlowScope:
    """A guest whose members each need some time to list its scope. It serves as the timer, too."""

    poll_ms = 100
    page_ms = 500
    sends_rows = False  # while a page is on its way
    committing = NAMES  # the members that store the guest's records, and so send them back

    def __init__(self, listing_ms):
        self.bench = guest_bench().connect(*NAMES)
        self.view = self.bench.core.streams
        self.listings = Counter()
        self.listing_ms = dict(zip(NAMES, listing_ms, strict=True))
        self._ends_ms, self._page_due_ms = {}, {}
        self.answer()

    def now_ms(self):
        return self.bench.now_ms

    def elapsed_ms(self):
        self.answer()
        return self.bench.now_ms

    def post(self, event):
        self.bench.done(event)
        written = self.view.ctx.current(event.name)
        for peer in self.committing:
            self.bench.told(peer, written)
        return written

    def answer(self):
        now_ms = self.bench.now_ms
        for peer, request in sent(self.bench.effects, m.ScopeWanted):
            if request.first:
                self.listings[peer] += 1
                self._ends_ms[peer] = now_ms + self.listing_ms[peer]
            self._page_due_ms[peer] = now_ms + self.page_ms
        self.bench.effects.clear()
        for peer in self._page_due_ms if self.sends_rows else ():
            self.bench.told(peer, record("model/1", 1))
        for peer in [peer for peer, due_ms in self._page_due_ms.items() if due_ms <= now_ms]:
            del self._page_due_ms[peer]
            self.bench.done(e.Received(peer, m.ScopePage(more=now_ms < self._ends_ms[peer])))

    def execute(self, procedure):
        return execute(self, procedure, self.answer)

    def conclude(self, forced=False):
        """Return why the run is not safe, and how many seconds that answer took."""
        self.bench.now_ms += 1
        began_ms = self.bench.now_ms
        why = self.execute(tenure.conclude(self.view, self, "run7", "own", forced))
        return why, (self.bench.now_ms - began_ms) / 1000
