"""Links, anchors and source paths in the Markdown files resolve."""

import re
from pathlib import Path

import pytest

from tests.docs.pages import DOCS, read
from tests.support.paths import ROOT

PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md")])
each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def prose(page: Path) -> str:
    """Return a page without its code blocks."""
    return re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub derives from a page's headings."""
    headings = re.findall(r"^#+ (.+)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def links(page: Path) -> list[tuple[Path, str]]:
    """Return the file and the anchor of each relative link and image."""
    targets = re.findall(r'(?:\]\(|src(?:set)?=")([^)"]+)', prose(page))
    parts = [target.partition("#") for target in targets if "://" not in target]
    return [((page.parent / path).resolve() if path else page, anchor) for path, _, anchor in parts]


@each_page
def test_relative_links_and_anchors_resolve(page: Path) -> None:
    broken = [
        (path, anchor) for path, anchor in links(page) if not path.exists() or (anchor and anchor not in anchors(path))
    ]
    assert broken == []


@each_page
def test_source_paths_exist(page: Path) -> None:
    paths = re.findall(r"`((?:protocol|storage|node|simulations|client|tests|deploy)/[\w/.-]*)[` ]", prose(page))
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_the_index_links_to_every_page() -> None:
    index = DOCS / "index.md"
    assert {path for path, _ in links(index)} == set(DOCS.rglob("*.md")) - {index}


def test_the_architecture_page_names_every_package() -> None:
    trees = ("protocol", "storage", "simulations", "node")
    packages = [path.parent.relative_to(ROOT) for tree in trees for path in (ROOT / tree).glob("*/__init__.py")]
    assert [package for package in packages if f"| `{package}` |" not in read("internals/architecture.md")] == []
