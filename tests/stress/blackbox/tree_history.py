"""The oracle for watched directories, which judges their restores. Like `oracle`, it performs no I/O."""

from collections.abc import Mapping

from tests.stress.blackbox.oracle import Rule, Violation

Tree = Mapping[str, str]  # the path of a file or of a whole checkpoint -> its fingerprint


class TreeHistory:
    """The successive states of one directory, on whichever machine it was."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._states: list[Tree] = [{}]
        self._acknowledged = 0

    @property
    def current(self) -> Tree:
        return self._states[-1]

    def changed(self, path: str, fingerprint: str | None) -> None:
        """Record that a path has new content, or with None that it was deleted."""
        others = {other: its for other, its in self.current.items() if other != path}
        self._states.append(others if fingerprint is None else {**others, path: fingerprint})

    def acknowledged(self) -> None:
        self._acknowledged = len(self._states) - 1

    def judge(self, restored: Tree) -> list[Violation]:
        """Compare a restored directory with the history.

        Each path must be as it was at the last acknowledgement or later. The paths need not be from the same moment,
        because the user may write during a scan.
        """
        allowed, violations = self._states[self._acknowledged :], []
        for path in sorted({*restored, *allowed[0]}):
            found = restored.get(path)
            if all(state.get(path) != found for state in allowed):
                if found is None:
                    rule = Rule.LOST
                elif all(state.get(path) != found for state in self._states):
                    rule = Rule.WRONG
                else:
                    rule = Rule.STALE if path in allowed[0] else Rule.RESURRECTED
                detail = f"`restore {self.name}` gives {found} for {path}, and {allowed[0].get(path)} was acknowledged"
                violations.append(Violation(rule, detail))
        return violations
