"""Mutants of the collector."""

from __future__ import annotations

from mutant import Mutant


def _mutant(what: str, module: str, right: str, wrong: str, test: str) -> Mutant:
    tests = f"-x tests/storage/test_retired_snapshots.py -k {test}"
    return Mutant("The collector", what, f"protocol/collector/{module}.py", right, wrong, tests)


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
    _mutant("thins the last snapshot", "admission", " and number < last", "", "thinned"),
    _mutant("removes a part whose index is elsewhere", "admission", "not (is_thinned or", "not (True or", "spread"),
    Mutant(
        "The collector",
        "keeps no part of a retired snapshot",
        "protocol/collector/admission.py",
        "found.append(retired)",
        "pass",
        "-x tests/simulations/test_simulator_wrong_rules.py",
    ),
)
