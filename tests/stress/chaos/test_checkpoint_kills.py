"""Runs `checkpoint_kills.py` at full length.

`e2e/artifacts/test_folders.py` has short tests with kills at chosen moments.
"""

from pathlib import Path

import pytest

from tests.support.clusters.checkpoint_kills import run_kills
from tests.support.lengths import scaled

pytestmark = [pytest.mark.system, pytest.mark.release("kills")]


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.timeout(7200)
def test_a_thousand_kills_lose_no_checkpoint_and_publish_no_partial_one(tmp_path: Path) -> None:
    broken, counts = run_kills(tmp_path, kills=scaled(1000), seed=1)
    assert broken == []
    assert [what for what, count in counts.items() if not count] == []
