"""Runs a core's sweep, and lists the versions that it deletes."""

from protocol import effects as f
from protocol import events as e
from protocol.maintenance.sweep import FIRST_MS
from tests.support.core.cores import Bench, only


def swept(alpha: Bench) -> list[f.Effect]:
    out = alpha.tick(FIRST_MS)
    for scan in only(out, f.Scan):
        page, last = alpha.catalog.scan(scan.after, scan.limit)
        out += alpha.done(e.Scanned(scan.op, page, last))
    return out + alpha.tick()


def unlinked(effects: list[f.Effect]) -> list[str]:
    return [gone.path for unlink in only(effects, f.Unlink) for gone in unlink.places]
