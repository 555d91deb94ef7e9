"""The page of tested guarantees, and the pattern of the tests that it names."""

import re

from tests.support.paths import ROOT

PAGE = (ROOT / "tests/guarantees.md").read_text()
TEST = re.compile(r"`([\w/]+\.py)::(test_\w+)`")
