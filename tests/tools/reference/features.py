"""Generates optional-features.md from `node.base.host.features.FEATURES`."""

from node.base.host.features import FEATURES
from tests.tools.reference.markdown import page, table

INTRODUCTION = """\
spore uses these features of the kernel and the file system where they exist. `spore doctor --volume DIR` lists the ones
that are missing. Where Python lacks a system call, as the bundle's does, spore calls the C library."""
LOST_STATUSES = """\
## Lost exit statuses

Before Linux 6.15, spore cannot always learn how a process below a launcher such as `torchrun` has ended. A trainer that
was killed during a save then looks like a helper such as `cp`, which closes its file and exits. If the file's format
does not show whether it is complete, spore compares its size with that of the previous save:

- If the command crashes within ten seconds (exit code 1, 101 or above 128), spore treats the save as interrupted unless
  the sizes are equal.
- If the command keeps running or crashes later, spore treats the save as interrupted only if it is clearly smaller.
- If the command exits with any other code, spore accepts the save. A pipeline into `tee` hides a kill in this way, so
  use `set -o pipefail`.

If the writer of the previous save also exited as it closed its file, spore assumes that a helper writes the saves. It
then accepts the new save, unless that save is clearly smaller or is the last write before a crash.

The last snapshot keeps an interrupted save as `NAME~incomplete`. If spore has accepted a cut-off save, choose an
earlier snapshot from `spore restore --list`.

A save that is renamed into place is never in doubt."""


def generate() -> str:
    rows = [(feature.name, feature.missing_on, feature.fallback, feature.cost) for feature in FEATURES]
    features = table(("feature", "usually missing on", "fallback", "cost"), rows)
    return page("Optional features", "`node/base/host/features.py`", [INTRODUCTION, features, LOST_STATUSES])
