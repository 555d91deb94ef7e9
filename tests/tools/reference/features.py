"""Generates optional-features.md from `node.base.host.features.FEATURES`."""

from node.base.host.features import FEATURES
from tests.tools.reference.markdown import page, table

INTRODUCTION = """\
spore uses these features of the kernel and the file system where they exist. `spore doctor --volume DIR` lists the ones
that are missing. Where Python lacks a system call, as the bundle's does, spore calls the C library."""
LOST_STATUSES = """\
## Lost exit statuses

Before Linux 6.15, spore sees a kill below a launcher only until the launcher reaps the writer. After that, the writer
looks like a helper such as `cp`, which closes its file and exits. If the format has no end mark, these rules apply:

| the command | the save is interrupted |
|---|---|
| crashes within ten seconds (exit code 1, 101 or above 128) | if its size is new |
| still runs after ten seconds, or crashes later | if it is clearly shorter than the save before |
| exits with another code, as a pipeline into `tee` does | never |

The second such save in a row counts, unless it has shrunk or is the last write before a crash. A cut-off save that
counts is restored as the command left it, and `spore restore --list` shows the snapshots before it. `set -o pipefail`
makes a pipeline report the kill. The last snapshot keeps an interrupted save as `NAME~incomplete`.

A save that is renamed into place is never in doubt."""


def generate() -> str:
    rows = [(feature.name, feature.missing_on, feature.fallback, feature.cost) for feature in FEATURES]
    features = table(("feature", "usually missing on", "fallback", "cost"), rows)
    return page("Optional features", "`node/base/host/features.py`", [INTRODUCTION, features, LOST_STATUSES])
