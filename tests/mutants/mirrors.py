"""Mutants of mirrors."""

from __future__ import annotations

from mutant import Mutant

MIRRORS = "Mirrors"

MIRROR_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        MIRRORS,
        "overwrites a file that was edited at the destination",
        "node/mirror/endpoint/destination.py",
        "row.digest == digest or",
        "True or",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Mutant(
        MIRRORS,
        "trusts size and mtime at the destination",
        "node/mirror/endpoint/destination.py",
        "status.st_ino if self.whole else status.st_ctime_ns",
        "0",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Mutant(
        MIRRORS,
        "forgets the renames that it made before a crash",
        "node/mirror/endpoint/destination.py",
        "if self.index.coming and not dry:",
        "if False:",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Mutant(
        MIRRORS,
        "renames before fsync",
        "node/mirror/endpoint/receiver.py",
        "staging.sync()",
        "pass",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Mutant(
        MIRRORS,
        "deletes files that are only ignored",
        "node/mirror/endpoint/sender.py",
        " and folder.status(path) is None",
        "",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Mutant(
        MIRRORS,
        "deletes everything when the source is empty",
        "node/mirror/endpoint/sender.py",
        "if not self._tree.entries:",
        "if False:",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Mutant(
        MIRRORS,
        "sends a mix of two versions",
        "node/mirror/endpoint/sender.py",
        "source.confirm(digest)",
        "pass",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Mutant(
        MIRRORS,
        "publishes unverified bytes",
        "node/mirror/endpoint/staging.py",
        "self._digest.hexdigest() != digest or ",
        "",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Mutant(
        MIRRORS,
        "deletes a job's results together with an earlier directory version",
        "node/mirror/endpoint/generations.py",
        "elif identity(now := os.lstat(last, dir_fd=above)) in known or now.st_nlink > 1:",
        "else:",
        "-x tests/node/mirror/test_mirror_endpoints.py",
    ),
    Mutant(
        MIRRORS,
        "follows symlinks out of the destination",
        "node/mirror/endpoint/folder.py",
        "os.O_DIRECTORY | os.O_NOFOLLOW",
        "os.O_DIRECTORY",
        "-x tests/node/mirror/test_mirror_permissions.py",
    ),
    Mutant(
        MIRRORS,
        "writes below the root",
        "node/mirror/permissions.py",
        "min(right, READ) if",
        "right if",
        "-x tests/node/mirror/test_mirror_permissions.py",
    ),
    Mutant(
        MIRRORS,
        "lets the first line of an ignore file decide",
        "node/mirror/gitignore.py",
        "self._ignores[last]",
        "self._ignores[0]",
        "-x tests/node/mirror/test_mirror_rules.py",
    ),
    Mutant(
        MIRRORS,
        "is starved by constant edits",
        "node/mirror/mirror.py",
        "min(self._latest, now + self._seconds_max)",
        "now + self._seconds_max",
        "-x tests/node/mirror/test_mirror_plans.py",
    ),
)
