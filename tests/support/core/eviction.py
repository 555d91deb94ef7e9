"""Runs a core's eviction, and answers its requests for confirmation."""

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.maintenance.sweep import FIRST_MS
from tests.support.core.cores import Bench, digest, only, sent

FULL = e.DiskChanged(False, True, 1 << 40, 1 << 40, excess_bytes=1 << 20)
FINE = e.DiskChanged(True, True, 1 << 40, 1 << 30)


def swept(alpha: Bench, *events: e.Event, after_ms: int = FIRST_MS) -> list[f.Effect]:
    """Return the effects of these events and of a sweep."""
    out = [effect for event in events for effect in alpha.done(event)]
    out += alpha.tick(after_ms)
    for scan in only(out, f.Scan):
        page, last = alpha.catalog.scan(scan.after, scan.limit)
        out += alpha.done(e.Scanned(scan.op, page, last))
    return out + alpha.tick()


def questions(effects: list[f.Effect]) -> list[str]:
    return [peer for peer, _ in sent(effects, m.Confirm)]


def confirms(alpha: Bench, *nodes: str, held: bool = True) -> list[f.Effect]:
    out: list[f.Effect] = []
    for node in nodes:
        out += alpha.done(e.Received(node, m.Confirmed((digest(5),), (digest(5),) if held else ())))
    return out


def unlinked(effects: list[f.Effect]) -> list[str]:
    return [gone.path for unlink in only(effects, f.Unlink) for gone in unlink.places]
