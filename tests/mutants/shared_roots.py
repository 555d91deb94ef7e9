"""Mutants for the takeover of a dead node's copies in a shared root, and for the rules of a group."""

from mutant import CORRUPTING, LOSING, Mutant

_TAKEOVER, _TESTS = "protocol/shared_roots/takeover.py", "tests/protocol/shared_roots/test_takeover.py"
_GROUP, _GROUP_TESTS = "protocol/shared_roots/group.py", "tests/protocol/shared_roots/test_group.py"

SHARED_ROOT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "never takes over the copies of a dead node",
        _TAKEOVER,
        "if absent and not self._is_successor():",
        "if absent:",
        "tests/simulations/test_what_if.py::test_a_shared_root_outlives_its_machines",
    ),
    Mutant(
        LOSING, "deletes a file that only a dead node's WAL knows", _TAKEOVER, "if not announced or (", "if (", _TESTS
    ),
    Mutant(LOSING, "hands back a promised copy", _TAKEOVER, " and not self._is_needed(held.digest):", ":", _TESTS),
    Mutant(CORRUPTING, "trusts a hard link to a user's file", _TAKEOVER, " or is_held(place.path)", "", _TESTS),
    Mutant(LOSING, "trusts a former reader", _GROUP, " and newest.origin == turn.reader", "", _GROUP_TESTS),
    Mutant(LOSING, "trusts a stamp within its tick", _GROUP, "return turn.is_settled", "return True", _GROUP_TESTS),
    Mutant(
        LOSING,
        "trusts the turn of a replaced file",
        _GROUP,
        "turn.stamp_ns <= present_ns",
        "turn.stamp_ns",
        _GROUP_TESTS,
    ),
)
