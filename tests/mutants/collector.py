"""Mutants of the collector."""

from mutant import Mutant, caught_by

HEADING = "The collector"


def _mutant(what: str, module: str, right: str, wrong: str, test: str) -> Mutant:
    tests = f"-x tests/storage/blobstore/test_retired_snapshots.py -k {test}"
    return Mutant(HEADING, what, f"protocol/retention/collector/{module}.py", right, wrong, tests)


COLLECTOR_MUTANTS: tuple[Mutant, ...] = (
    _mutant("removes a part that a trashed index names", "collector", "if not is_named and ", "if ", "shared_parts"),
    _mutant(
        "removes a part that a kept index names",
        "collector",
        "return not all(catalog.sharers(digest) for digest in snapshot.digests)",
        "return False",
        "kept_index",
    ),
    _mutant(
        "removes a snapshot during a restore",
        "collector",
        "snapshot.index.digest in self.readers",
        "False",
        "shared_parts",
    ),
    _mutant(
        "removes one share of a save", "collector", "in contents.by_unit.get(snapshot.unit)}", "in [entry]}", "shares"
    ),
    _mutant("trusts a clock that has jumped", "collector", "monotonic_ms >= self._paused_until_ms", "True", "clock"),
    _mutant(
        "lets an oversized save empty the trash",
        "collector",
        " if self._is_larger(entry, limit_bytes)",
        " if False",
        "exceeds",
    ),
    _mutant("lets a crash loop displace the good save", "thinning", "last is longest_first[0]", "False", "1000"),
    _mutant("prefers a save that never arrived", "thinning", "if not each.was_stored", "if False", "1000"),
    _mutant("removes the oldest snapshot first", "thinning", "(earlier ^ later).bit_length()", "0", "burst"),
    _mutant("thins in favor of an incomplete snapshot", "snapshots", "is_known and not absent", "True", "thinned"),
    _mutant("thins the last snapshot", "admission", "(last, last_stored())", "()", "thinned"),
    _mutant("thins the last whole snapshot", "admission", "(last, last_stored())", "(last,)", "never_sent"),
    _mutant("removes a part whose index is elsewhere", "admission", "not (is_thinned or", "not (True or", "spread"),
    Mutant(
        HEADING,
        "keeps no part of a retired snapshot",
        "protocol/retention/collector/admission.py",
        "found.append(retired)",
        "pass",
        "-x tests/simulations/test_simulator_wrong_rules.py",
    ),
)

SCOPE_MUTANTS = caught_by(
    HEADING,
    'tests/storage/blobstore/test_retired_snapshots.py -k "not 1000"',
    "protocol/retention/collector",
    ("expires a snapshot after a day", "collector", "age_ms >= kept_ms(reason)", "age_ms >= margins.DELETED_KEPT_MS"),
    ("trusts the clock at a start", "collector", "jump_ms = margins.START_PAUSE_MS if", "jump_ms = 0 if"),
    ("empties the watches below a run", "collector", " if not entry.group.startswith(others)", ""),
    (
        "erases the parts of other names",
        "collector",
        "[TrashReason.PART] if entry.group.startswith(prefixes)",
        "[TrashReason.PART]",
    ),
    ("erases later saves", "admission", "return record.hlc <= self.", "return 0 <= self."),
    ("drops other nodes' saves of a local run", "admission", "record.origin == self._node and ", ""),
    ("drops a named part for lack of room", "admission", "if record.digest in self._contents.named:", "if False:"),
    ("thins different saves", "snapshots", " {stated.get('save')} {stated.get('change')}", ""),
)

VERSION_MUTANTS = caught_by(
    HEADING,
    'tests/storage/blobstore/test_trash.py -k "restored or shrank or as_needed"',
    "protocol/retention/collector",
    ("removes a version during a restore", "collector", " and entry.digest not in self.readers", ""),
    ("thins a database that has shrunk", "collector", " and earlier.disk_bytes <= later.disk_bytes", ""),
    ("evicts more than was asked", "collector", "self.contents.total_bytes() - size_bytes", "0"),
)

BUCKET_MUTANTS = caught_by(
    HEADING,
    "tests/protocol/retention/collector/test_bucket_grace.py",
    "protocol/retention/collector",
    ("gives a backup's retired saves no grace", "buckets", "now_ms - retired_ms < KEPT_MS", "False"),
    (
        "lets a crash loop displace a backup's good save",
        "buckets",
        "in removal_order(snapshots)",
        "in sorted(each.unit for each in snapshots)",
    ),
)
