"""Breakages at the edge, where users' files come in and names have several writers."""

from __future__ import annotations

from breakages import CORRUPTING, LOSING, Mutant

EDGE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "takes every file at a path for a copy, and replaces what a user wrote",
        "protocol/replication/policy.py",
        "        if place.digest == NO_DIGEST or not self._is_copy(place, record):",
        "        if place.digest == NO_DIGEST:",
        "seeds swarm",
    ),
    Mutant(
        LOSING,
        "replaces a file that came to lie there after the core had looked",
        "storage/blobstore/destinations.py",
        "        return known if known.published or known.digest in (item.record.digest, item.over) else None",
        "        return known",
        "-x tests/storage/test_publication.py tests/storage/test_publication_together.py"
        " tests/storage/test_published_files.py",
    ),
    Mutant(
        LOSING,
        "reads a file that is nobody's artifact",
        "storage/blobstore/destinations.py",
        "        if not (alone or self._claims.published(relpath, now.st_size, now.st_mtime_ns)):\n",
        "        if relpath is None:\n",
        "-x tests/storage/test_publication.py tests/storage/test_publication_together.py"
        " tests/storage/test_published_files.py",
    ),
    Mutant(
        LOSING,
        "lets the last version of another writer go with the count",
        "protocol/replication/retention.py",
        "        if not are_kept(self.ctx, version.name) or ranked[0].digest == version.digest:",
        "        if version.origin:",
        "-x tests/protocol/core/test_conflicts.py seeds crash",
    ),
    Mutant(
        LOSING,
        "records what another writer saved last only after its own version",
        "protocol/replication/acceptance.py",
        "        rows = Rows((*siblings, record), held + self._withdrawals(replaced))",
        "        rows = Rows((record,), held + self._withdrawals(replaced))",
        "-x tests/protocol/core/test_conflicts.py",
    ),
    Mutant(
        LOSING,
        "never names what was outranked in a partition",
        "protocol/replication/conflicts.py",
        "        ours = [sibling for sibling in missing if self._is_our_turn(sibling)]",
        "        ours = list[Record]()",
        "-x tests/protocol/core/test_conflicts.py",
    ),
    Mutant(
        LOSING,
        "lets a database that was begun anew take the old games along",
        "protocol/replication/acceptance.py",
        "        begun_anew = [set_apart(version, label) for version, label in put.apart]",
        "        begun_anew = list[Record]()",
        "-x tests/protocol/core/test_conflicts.py",
    ),
    Mutant(
        LOSING,
        "forgets what it accepted when the name it was saved under is deleted",
        "protocol/replication/retention.py",
        "here\n            and (unreplicated or not (self.backlog.enough(apart, 0, 0) or self._is_aged(apart)))",
        "apart.digest != record.digest",
        "-x tests/protocol/core/test_conflicts.py",
    ),
    Mutant(
        CORRUPTING,
        "brings a file that programs read unasked under its own name",
        "protocol/replication/policy.py",
        "        others = record.origin != self.ctx.node and is_hidden(wished)",
        "        others = False",
        "-x tests/protocol/core/test_own_files.py",
    ),
    Mutant(
        LOSING,
        "takes a database that was begun anew for the old one that goes on",
        "node/ingest/sqlite/reset_detection.py",
        "return continues(copy, earlier, scan=scan, stop=stop)",
        "return True",
        "-x tests/node/ingest/test_reset_detection.py",
    ),
    Mutant(
        CORRUPTING,
        "does not know a database by its first bytes",
        "node/ingest/stability.py",
        "writer_of(descriptor), is_database(descriptor)",
        "writer_of(descriptor), False",
        "-x tests/node/ingest/test_databases.py",
    ),
    Mutant(
        CORRUPTING,
        "opens a live database that a process on another host has open",
        "node/ingest/sqlite/scheduler.py",
        "if named is not None else opened_here(source)",
        "if named is not None else True",
        "-x tests/node/ingest/test_databases.py -k shared_root",
    ),
    Mutant(
        LOSING,
        "lets the newest removed checkpoint go first when the disk runs full",
        "protocol/replication/deletion.py",
        "(d.receipts), d.record.hlc)",
        "(d.receipts), -d.record.hlc)",
        "-x tests/protocol/core/test_full_disk.py",
    ),
    Mutant(
        LOSING,
        "does not end its first scan while something cannot be taken in",
        "node/ingest/preexisting.py",
        "        if complete:",
        "        if complete and not self.files and not unread:",
        "-x tests/node/ingest/test_preexisting.py",
    ),
)
