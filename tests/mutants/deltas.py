"""Mutants of compression and of XOR deltas between versions of weights."""

from mutant import CORRUPTING, Mutant

_WIRE = "-x tests/node/peers/content/test_xor_delta.py"
_PACKED = "-x tests/node/peers/content/test_compression.py"

DELTA_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "pads a compressed plane that is too short",
        "node/peers/content/byte_planes.py",
        "    if len(plane) != length:\n",
        "    plane = bytes(plane).ljust(length, bytes(1))\n    if len(plane) != length:\n",
        f"{_PACKED} -k exactly_its",
    ),
    Mutant(
        CORRUPTING,
        "computes deltas for chunks that have not arrived yet",
        "node/peers/content/server.py",
        '            return self._refuse(404, f"{node} does not have these bytes yet", keep, NOT_YET)',
        "            pass",
        f"{_WIRE} -k serves_deltas",
    ),
)
