"""Generates optional-features.md from `node.host.features.FEATURES`."""

from node.host.features import FEATURES
from tests.tools.reference.markdown import page, table

INTRODUCTION = """\
spore uses these features of the kernel and the file system where they exist. `spore doctor --volume DIR` lists the ones
that are missing. Where Python lacks a system call, as the standalone bundle's does, spore calls the C library."""
LOST_STATUSES = """\
## Lost exit statuses

Before Linux 6.15, a killed writer below a launcher can look like a helper such as `cp`, which closes its file and
exits. If the format has no end mark, the save counts as interrupted in these cases:

- It is shorter than the save before, by more than the usual variation.
- Its size is new, and the command crashes just afterwards.
- Its size is new, and the save before did not end in this way. This doubt ends if the command chooses its exit code.

A save that is renamed into place is never in doubt."""


def generate() -> str:
    rows = [(feature.name, feature.missing_on, feature.fallback, feature.cost) for feature in FEATURES]
    features = table(("feature", "usually missing on", "fallback", "cost"), rows)
    return page("Optional features", "`node/host/features.py`", [INTRODUCTION, features, LOST_STATUSES])
