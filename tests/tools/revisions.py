"""Names the code on which a check has run, and compares it with the product in the checkout."""

import subprocess
from pathlib import Path

UNCOMMITTED = "+uncommitted"  # follows the commit of a checkout whose product differs from it
# Git pathspecs for everything that users install. A new directory counts as product until it is listed here.
PRODUCT = (".", ":!tests", ":!docs", ":!.ci", ":!.github", ":!*.md")


def _git(root: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)


def _has_uncommitted_product(root: Path) -> bool:
    return bool(_git(root, "status", "--porcelain", "--", *PRODUCT).stdout)


def current_revision(root: Path) -> str:
    commit = _git(root, "rev-parse", "--short=8", "HEAD").stdout.strip() or "unknown"
    if _has_uncommitted_product(root):
        return commit + UNCOMMITTED
    return commit


def has_same_product(root: Path, revision: str) -> bool:
    """Whether the checkout's product is known to equal that of a revision. Uncommitted changes equal nothing."""
    if revision.endswith(UNCOMMITTED) or _has_uncommitted_product(root):
        return False
    return _git(root, "diff", "--quiet", revision, "HEAD", "--", *PRODUCT).returncode == 0
