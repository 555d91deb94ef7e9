"""The page of tested guarantees, and the pattern of the tests that it names."""

from __future__ import annotations

import re

from tests.docs.pages import read

PAGE = read("internals/tested-guarantees.md")
TEST = re.compile(r"`([\w/]+\.py)::(test_\w+)`")
