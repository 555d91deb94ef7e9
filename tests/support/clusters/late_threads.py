"""Makes the threads of real agents return some results late. `pytest --late-threads` applies it to all agents.

The seed fixes each agent's sequence of delays, but not the order in which its threads draw them. It therefore makes a
failure likelier to recur, and not certain.
"""

import os
import secrets
from pathlib import Path

VARIABLE = "LATE_THREADS"
SITE = Path(__file__).with_name("late_site")
SHARE = 0.05  # of all results
SECONDS_MAX = 0.5


def new_seed() -> int:
    return secrets.randbelow(1_000_000)


def environment(seed: int, share: float = SHARE, seconds_max: float = SECONDS_MAX) -> dict[str, str]:
    """Return the variables that delay the threads of each agent that inherits them."""
    paths = filter(None, (str(SITE), os.environ.get("PYTHONPATH")))
    return {"PYTHONPATH": os.pathsep.join(paths), VARIABLE: f"{seed} {share} {seconds_max}"}
