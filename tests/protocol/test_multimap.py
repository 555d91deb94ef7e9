"""Several values to a key: as a dictionary of dictionaries, whatever comes and goes."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from protocol.multimap import Multimap

STEPS = st.lists(st.tuples(st.booleans(), st.integers(0, 2), st.integers(0, 3)), max_size=40)


@given(STEPS)
def test_it_holds_what_was_added_and_not_taken_in_the_order_in_which_it_came(
    steps: list[tuple[bool, int, int]],
) -> None:
    held, expected = Multimap[int, int](), dict[int, dict[int, None]]()
    for adds, key, value in steps:
        if adds:
            held.add(key, value)
            expected.setdefault(key, {})[value] = None
        else:
            held.discard(key, value)
            expected.get(key, {}).pop(value, None)
        for one in range(3):
            assert held.get(one) == tuple(expected.get(one, {}))
            assert (one in held) == bool(expected.get(one))
        assert set(held) == {one for one, values in expected.items() if values}
