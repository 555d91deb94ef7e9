"""Breakages of mirrors."""

from __future__ import annotations

from breakages import Breakage

MIRRORS = "Mirrors"

MIRROR_BREAKAGES: tuple[Breakage, ...] = (
    Breakage(
        MIRRORS,
        "overwrites what was edited at the destination",
        "node/mirror/endpoint/destination.py",
        "row.digest == digest or",
        "True or",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Breakage(
        MIRRORS,
        "trusts size and time at the destination",
        "node/mirror/endpoint/destination.py",
        "status.st_ino if self.whole else status.st_ctime_ns",
        "0",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Breakage(
        MIRRORS,
        "forgets what it renamed before it died",
        "node/mirror/endpoint/destination.py",
        "if self.ledger.coming and not dry:",
        "if False:",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Breakage(
        MIRRORS,
        "renames before it has synced",
        "node/mirror/endpoint/receiver.py",
        "staging.sync()",
        "pass",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Breakage(
        MIRRORS,
        "deletes what is only ignored",
        "node/mirror/endpoint/sender.py",
        " and folder.status(path) is None",
        "",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Breakage(
        MIRRORS,
        "deletes everything when the source is empty",
        "node/mirror/endpoint/sender.py",
        "if not self._tree.entries:",
        "if False:",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Breakage(
        MIRRORS,
        "sends a mix of two versions",
        "node/mirror/endpoint/sender.py",
        "original.confirm(digest)",
        "pass",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Breakage(
        MIRRORS,
        "gives unverified bytes a name",
        "node/mirror/endpoint/staging.py",
        "self._digest.hexdigest() != digest or ",
        "",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Breakage(
        MIRRORS,
        "removes a job's results with an earlier folder",
        "node/mirror/endpoint/generations.py",
        "elif identity(now := os.lstat(last, dir_fd=above)) in known or now.st_nlink > 1:",
        "else:",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Breakage(
        MIRRORS,
        "follows links out of a place",
        "node/mirror/endpoint/folder.py",
        "os.O_DIRECTORY | os.O_NOFOLLOW",
        "os.O_DIRECTORY",
        "-x tests/node/mirror/test_mirror_permissions.py",
    ),
    Breakage(
        MIRRORS,
        "writes below the root",
        "node/mirror/permissions.py",
        "min(right, READ) if",
        "right if",
        "-x tests/node/mirror/test_mirror_permissions.py",
    ),
    Breakage(
        MIRRORS,
        "lets the first line of an ignore file decide",
        "node/mirror/gitignore.py",
        "self._ignores[last]",
        "self._ignores[0]",
        "-x tests/node/mirror/test_mirror_rules.py",
    ),
    Breakage(
        MIRRORS,
        "is starved by constant edits",
        "node/mirror/mirror.py",
        "min(self._latest, now + self._seconds_max)",
        "now + self._seconds_max",
        "-x tests/node/mirror/test_mirror_plans.py",
    ),
)
