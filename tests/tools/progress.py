"""Records which long checks have passed on the present code, so that an interrupted run continues where it stopped.

Each state of the code has one file in build/release-check/. Markdown pages and test modules are not part of that state,
so editing one does not discard hours of results. Instead, each entry includes a hash of the files that define it, of
the test modules that those import, and of the pages that any of them names.
"""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from hashlib import blake2b
from pathlib import Path

import pytest

NOT_CODE = ("*.md", "docs/*", "tests/*/test_*.py", "tests/mutants/*")


def digests_of_checkout(root: Path) -> dict[str, bytes]:
    """Hash each file of the checkout, including changes and files that are not committed."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(listing, cwd=root, text=True).split("\0")
    return {name: blake2b((root / name).read_bytes()).digest() for name in names if (root / name).is_file()}


def hash_of_files(digests: Mapping[str, bytes], names: Iterable[str]) -> str:
    digest = blake2b(digest_size=8)
    for name in sorted(digests.keys() & names):
        digest.update(name.encode())
        digest.update(digests[name])
    return digest.hexdigest()


def hash_of_code(digests: Mapping[str, bytes]) -> str:
    code = [name for name in digests if not any(fnmatchcase(name, pattern) for pattern in NOT_CODE)]
    return hash_of_files(digests, code)


def imported_names(source: str) -> Iterator[str]:
    """Yield each dotted name that a module imports. Not all of them are modules."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


class Progress:
    """The checks that have passed on the code in `root`. Several processes may record checks at the same time."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._digests = digests_of_checkout(root)  # taken before any check runs, so that no later edit is credited
        self._uses: dict[str, set[str]] = {}
        self.path = root / "build" / "release-check" / f"{hash_of_code(self._digests)}.jsonl"
        self.passed = self._read()

    def has_code_changed(self) -> bool:
        return hash_of_code(digests_of_checkout(self.root)) != self.path.stem

    def entry(self, name: str, *files: str) -> str:
        """Return the entry for a check. It changes when one of `files` does, or a test module or page that it uses."""
        found: set[str] = set()
        waiting = set(files)
        while waiting:
            file = waiting.pop()
            found.add(file)
            waiting |= self._used_by(file) - found
        return f"{name} {hash_of_files(self._digests, found)}" if files else name

    def _used_by(self, file: str) -> set[str]:
        """Return the modules below tests/ that a file imports, and the pages that it names."""
        if not file.endswith(".py") or file not in self._digests:
            return set()
        if file not in self._uses:
            source = (self.root / file).read_text()
            modules = {f"{name.replace('.', '/')}.py" for name in imported_names(source) if name.startswith("tests.")}
            pages = {name for name in self._digests if name.endswith(".md") and f'{Path(name).name}"' in source}
            self._uses[file] = modules | pages
        return self._uses[file]

    def record(self, entry: str) -> None:
        """Record that a check has passed, unless it may have run on other code."""
        if self.has_code_changed():
            return
        self.passed.add(entry)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            file.write(f"\n{json.dumps(entry)}")

    def _read(self) -> set[str]:
        passed: set[str] = set()
        if not self.path.exists():
            return passed
        for line in self.path.read_text().splitlines():
            try:
                passed.add(json.loads(line))
            except ValueError:  # the process was killed while it wrote this line
                continue
        return passed


class ResumedTests:
    """The pytest plugin of `--resume`. It records each test that passes, and leaves out those that are recorded."""

    def __init__(self, progress: Progress, is_worker: bool) -> None:
        self._progress = progress
        self._is_worker = is_worker  # the controller receives each worker's reports, and records them
        self._passed_calls: set[str] = set()

    def _entry(self, test: str) -> str:
        return self._progress.entry(test, test.partition("::")[0])

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        passed = {item for item in items if self._entry(item.nodeid) in self._progress.passed}
        config.hook.pytest_deselected(items=[*passed])
        items[:] = [item for item in items if item not in passed]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._is_worker:
            return
        if report.failed:  # the summary comes hours later, or never if the run is stopped
            print(f"\nFAILED {report.nodeid}\n{report.longreprtext}", file=sys.__stdout__, flush=True)
        if not report.passed:
            return
        entry = self._entry(report.nodeid)
        if report.when == "call":
            self._passed_calls.add(entry)
        elif report.when == "teardown" and entry in self._passed_calls:
            self._progress.record(entry)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._progress.passed:
            session.exitstatus = pytest.ExitCode.OK
