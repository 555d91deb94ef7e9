"""The multimap behaves like a dictionary of dictionaries under any operations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.multimap import Multimap

STEPS = st.lists(st.tuples(st.booleans(), st.integers(0, 2), st.integers(0, 3)), max_size=40)


@pytest.mark.costly
@given(STEPS)
def test_it_returns_the_remaining_values_in_insertion_order(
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
