"""Records what the trainers of one run saved and what spore said of it, and judges what can be restored.

Like the oracle, it imports nothing from the product and performs no I/O.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from tests.stress.blackbox.oracle import KEEP, Rule, Violation

EXTRA_MAX = 4  # the saves that a run may keep besides the last ones
GUEST_EXTRA_MAX = 9  # instead, once a guest has continued the run; see "The history of a run" in docs/guides/guests.md
SAFE_CODES = (0, 75)

Files = Mapping[str, str]  # path -> fingerprint


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A listed snapshot, as `restore --snapshot` returned it."""

    checkpoint: str  # the fingerprint of the weights that the list names as its checkpoint, or ""
    weights: Collection[str]  # the fingerprints of all its weights


@dataclass(frozen=True, slots=True)
class AttemptResult:
    """The exit code of `spore run`, and the files that `restore` returns afterwards."""

    code: int
    files: Files | None  # None if `restore` fails


class RunHistory:
    def __init__(self, name: str) -> None:
        self.name = name
        self.best = 0  # the highest step that was reported as durable
        self._steps: dict[str, int] = {}  # of each whole save, by the fingerprint of its weights
        self.has_had_guest = False
        self._result: Files | None = None

    def saved(self, fingerprint: str, step: int) -> None:
        self._steps[fingerprint] = step

    def acknowledged(self, fingerprint: str) -> None:
        self.best = max(self.best, self._steps.get(fingerprint, 0))

    def began(self, on_guest: bool = False) -> None:
        """Record that a new attempt may replace the result of the previous one."""
        self.has_had_guest |= on_guest
        self._result = None

    def ended(self, code: int, files: Files) -> None:
        """Record the exit code of `spore run` and the files in its directory."""
        if code in SAFE_CODES:
            self._result = files
            for fingerprint in files.values():
                self.acknowledged(fingerprint)

    def step_of_result(self) -> int:
        """Return the highest step among the files that the last attempt has left in the run."""
        fingerprints = (self._result or {}).values()
        return max((self._steps.get(fingerprint, 0) for fingerprint in fingerprints), default=0)

    def judge_attempt(self, required: AttemptResult, found: AttemptResult) -> list[Violation]:
        """Judge an attempt that must count wholly or not at all. Its files stay required until the next attempt."""
        self._result = required.files
        violations = []
        if found.code != required.code:
            violations.append(Violation(Rule.WRONG, f"{self.name} exited with {found.code}, not {required.code}"))
        if found.files is None or found.files != required.files:
            detail = f"{self.name} must have {required.files} after this attempt; `restore` returns {found.files}"
            violations.append(Violation(Rule.STALE, detail))
        return violations

    def judge_resumed(self, fingerprint: str, step: int) -> list[Violation]:
        """Judge the checkpoint that a trainer read, which must have at least this step."""
        if fingerprint and fingerprint not in self._steps:
            return [Violation(Rule.WRONG, f"{self.name} continued from {fingerprint}, which is no whole save")]
        if (found := self._steps.get(fingerprint, 0)) < step:
            return [Violation(Rule.STALE, f"{self.name} continued from step {found} instead of {step}")]
        return []

    def judge(self, current: Files | None, snapshots: Sequence[Snapshot]) -> list[Violation]:
        """Judge the result of a plain `restore`, which is None if that failed, and all restorable snapshots."""
        found = []
        steps = sorted({self._steps.get(weights, 0) for snapshot in snapshots for weights in snapshot.weights})
        if max(steps, default=0) < self.best:
            found.append(Violation(Rule.LOST, f"step {self.best} of {self.name} was durable; restorable are {steps}"))
        if self._result is not None and current != self._result:
            found.append(Violation(Rule.STALE, f"{self.name} ended with {self._result}; `restore` returns {current}"))
        saves = {snapshot.checkpoint for snapshot in snapshots if snapshot.checkpoint}
        if torn := sorted(saves - self._steps.keys()):
            found.append(Violation(Rule.WRONG, f"the checkpoints {torn} of {self.name} are no whole saves"))
        if len(saves) > KEEP + (GUEST_EXTRA_MAX if self.has_had_guest else EXTRA_MAX):
            found.append(Violation(Rule.UNBOUNDED, f"{self.name} keeps {len(saves)} saves"))
        return found
