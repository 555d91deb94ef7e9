"""Plays the attempts of one program twice: bare on a disk that survives, and under `spore run` on disks that do not.

The bare run is the oracle. The test reads a run only through `spore restore` and the output of `spore run`.
"""

import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import uuid
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from node.cli.demo.local_fleet import FOREIGN, LocalFleet
from tests.stress.renaming import programs
from tests.stress.renaming.kinds import EXIT_CODES, KINDS, VOCABULARIES, Kind, Verdict
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.forkserver import SPORE

EXIT_STOPPED = 1
ROLLBACK_OPTION = "--rollback"
QUIET_SECONDS = 2.0  # spore may hold back the writes just before an ending, because they may have been cut
DATABASE = ".db"

Files = Mapping[str, str]  # a description of each file's content, by its relative path


@dataclass(frozen=True, slots=True)
class Case:
    name: str  # of its kind
    ending: str
    vocabulary: str
    starts_over: bool

    @property
    def kind(self) -> Kind:
        return KINDS[self.name]

    @property
    def outputs(self) -> str:
        return VOCABULARIES[self.vocabulary]["outputs"]

    def __str__(self) -> str:
        form = "starting over" if self.starts_over else "correct"
        return f"{self.name} ({form}), {self.ending}, {self.vocabulary} words"


@dataclass(frozen=True, slots=True)
class Attempt:
    """One start of a program, and the verdicts that the test accepts for it."""

    number: int
    resumes: bool
    steps: int | None  # until the interruption; None if the program finishes
    permitted: Sequence[Verdict]


@dataclass(frozen=True, slots=True)
class Result:
    code: int
    output: str
    files: Files


@dataclass(slots=True)
class Report:
    """The verdict of each attempt. A case ends at its first problem."""

    case: Case
    verdicts: list[Verdict] = field(default_factory=list)
    problem: str = ""


def attempts_of(case: Case) -> list[Attempt]:
    """Return an interrupted attempt, then perhaps one that starts over, and then a correct one that finishes.

    The last one follows a restart only with one ending, because each attempt costs almost a second of CPU time.
    """
    kind = case.kind
    attempts = [Attempt(1, resumes=True, steps=kind.first_steps, permitted=[Verdict.COUNTED])]
    if case.starts_over:
        attempts.append(Attempt(2, resumes=False, steps=kind.restart_steps, permitted=[kind.restart]))
    if not case.starts_over or case.ending == "preempted":
        permitted = list(Verdict) if kind.looks_like_restart else [Verdict.COUNTED]
        attempts.append(Attempt(3, resumes=True, steps=None, permitted=permitted))
    return attempts


def play(case: Case, fleet: LocalFleet, folder: Path) -> Report:
    """Play a case in an empty folder. The attempts alternate between the fleet's two nodes."""
    report = Report(case)
    stage = Stage(case, fleet, folder)
    outputs = []
    before: Files = {}
    for attempt in attempts_of(case):
        bare = stage.run_bare(attempt)
        assert bare.files != before, f"attempt {attempt.number} of {case} changes nothing"
        wrapped = stage.run_wrapped(attempt)
        outputs.append(f"--- the output of attempt {attempt.number}\n{wrapped.output}")
        verdict = verdict_of(before, bare, wrapped)
        if problem := problem_of(case, attempt, verdict, before, bare, wrapped):
            report.problem = "\n".join(
                [
                    f"=== {case}, attempt {attempt.number}: {problem}",
                    f"before:      {before}",
                    f"bare:        exit code {bare.code}, {bare.files}",
                    f"under spore: exit code {wrapped.code}, {wrapped.files}",
                    *outputs,
                ]
            )
            break
        report.verdicts.append(verdict)
        if verdict is Verdict.COUNTED:
            stage.keep_bare_attempt()
            before = bare.files
    return report


def verdict_of(before: Files, bare: Result, wrapped: Result) -> Verdict | None:
    """Return None if the attempt has neither counted wholly nor been stopped without a trace."""
    if wrapped.code == bare.code and wrapped.files == bare.files:
        return Verdict.COUNTED
    if wrapped.code == EXIT_STOPPED and wrapped.files == before:
        return Verdict.STOPPED
    return None


def problem_of(
    case: Case, attempt: Attempt, verdict: Verdict | None, before: Files, bare: Result, wrapped: Result
) -> str:
    """Return the rule that an attempt has broken, or an empty string."""
    required = " or ".join(attempt.permitted)
    if verdict is None:
        return f"it must be {required}, but the outcome is neither that of the bare run nor that of a stop"
    if verdict not in attempt.permitted:
        return f"it must be {required}, but was {verdict}"
    if verdict is Verdict.STOPPED:
        names = names_of_changed_saves(case, before, bare)
        after_start = wrapped.output.partition(programs.STARTED)[2]  # the restore names the newest save too
        messages = [line for line in after_start.splitlines() if line.startswith("spore:")]
        if not any(name in message for name in names for message in messages):
            return f"the stop names none of {sorted(names)}"
    has_started_over = case.starts_over and attempt.number > 1
    if verdict is Verdict.COUNTED and not has_started_over and ROLLBACK_OPTION in wrapped.output:
        return "a correct program is advised to roll back"
    return ""


def names_of_changed_saves(case: Case, before: Files, bare: Result) -> set[str]:
    """Return the saves and databases that an attempt has written or deleted, and the directories that have them."""
    changed = [Path(path) for path in {*before, *bare.files} if before.get(path) != bare.files.get(path)]
    changed += map(Path, re.findall(f"^{programs.SAVED} (.+)$", bare.output, re.MULTILINE))  # it may rotate them away
    saves = [path for path in changed if path.suffix in (case.kind.extension, DATABASE)]
    return {str(name) for path in saves for name in (path, path.parent)} - {"."}


class Stage:
    """The directories and processes of one case."""

    def __init__(self, case: Case, fleet: LocalFleet, folder: Path) -> None:
        self._case = case
        self._fleet = fleet
        self._run = f"run-{uuid.uuid4().hex[:12]}"
        self._log = folder / "output.txt"
        self._surviving = folder / "surviving"  # has the bare attempts that count
        self._bare = folder / "bare"
        self._disk = folder / "disk"
        self._restored = folder / "restored"
        self._nodes = list(fleet.nodes)  # the first runs the next attempt
        self._surviving.mkdir(parents=True)

    def run_bare(self, attempt: Attempt) -> Result:
        """Run an attempt on a copy of the surviving disk. The result has the code that `spore run` should return."""
        shutil.rmtree(self._bare, ignore_errors=True)
        shutil.copytree(self._surviving, self._bare)
        code = self._execute(self._command(pause_seconds=0), self._bare, self._environment(attempt, quiet_seconds=0))
        output = self._log.read_text()
        if attempt.steps is None:
            assert code == 0, output
        else:
            assert code < 0 or "MemoryError" in output, output
            code = EXIT_CODES[self._case.ending]
        return Result(code, output, files_in(self._bare / self._case.outputs))

    def keep_bare_attempt(self) -> None:
        shutil.rmtree(self._surviving)
        self._bare.rename(self._surviving)

    def run_wrapped(self, attempt: Attempt) -> Result:
        """Run an attempt on an empty disk, destroy that disk, and restore the run through the other node."""
        node, other_node = self._nodes
        self._nodes.reverse()
        environment = self._environment(attempt, QUIET_SECONDS)
        environment["SPORE_DIR"] = str(self._fleet.nodes[node].folder)
        program = self._command(self._case.kind.pause_seconds)
        command = [*SPORE, "run", "--name", self._run, "--dir", self._case.outputs, "--", *program]
        self._disk.mkdir()
        code = self._execute(command, self._disk, environment)
        shutil.rmtree(self._disk)
        shutil.rmtree(self._restored, ignore_errors=True)
        restore = self._fleet.spore(other_node, "restore", self._run, str(self._restored), check=False)
        output = self._log.read_text(errors="replace")
        if restore.returncode:
            output += f"`spore restore` exited with {restore.returncode}: {restore.stderr}"
        return Result(code, output, files_in(self._restored))

    def _command(self, pause_seconds: float) -> list[str]:
        kind = self._case.kind
        words = json.dumps(VOCABULARIES[self._case.vocabulary])
        arguments = [kind.program.__name__, kind.extension, str(pause_seconds), words]
        return [sys.executable, "-I", "-S", programs.__file__, *arguments]

    def _environment(self, attempt: Attempt, quiet_seconds: float) -> dict[str, str]:
        environment = {name: value for name, value in os.environ.items() if not name.startswith(FOREIGN)}
        environment["ATTEMPT"] = str(attempt.number)
        environment["RESUMES"] = "yes" if attempt.resumes else ""
        environment["STEPS"] = "" if attempt.steps is None else str(attempt.steps)
        environment["ENDING"] = self._case.ending
        environment["QUIET_SECONDS"] = str(quiet_seconds)
        return environment

    def _execute(self, command: Sequence[str], cwd: Path, environment: Mapping[str, str]) -> int:
        """Run a command, and send it SIGTERM if its program waits for that."""
        with self._log.open("wb") as log:
            process = LocalFleet.popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=cwd, env=environment
            )

        def has_ended_or_waits() -> bool:
            return process.poll() is not None or programs.WAITING.encode() in self._log.read_bytes()

        try:
            self._fleet.until(has_ended_or_waits, "the program ends or waits", GENEROUS_SECONDS)
            process.terminate()
            return process.wait(GENEROUS_SECONDS)
        except BaseException as failure:
            process.kill()
            failure.add_note(f"{self._case}:\n{self._log.read_text(errors='replace')}")
            raise


def files_in(top: Path) -> Files:
    """Describe the program's files, without the directory in which spore sets files aside."""
    paths = sorted(path.relative_to(top) for path in top.rglob("*") if path.is_file())
    return {str(path): description_of(top / path) for path in paths if not path.parts[0].startswith(".spore")}


def description_of(path: Path) -> str:
    """Return the rows of a database, the history of a whole save, or the text of any other file."""
    if path.suffix == DATABASE:
        try:
            with closing(sqlite3.connect(path)) as database:
                return str(database.execute("select * from trials").fetchall())
        except sqlite3.Error as error:
            return f"a damaged database: {error}"
    content = path.read_bytes()
    if path.suffix not in programs.EXTENSIONS:
        return content.decode() if content.isascii() else f"{len(content)} bytes"
    history = programs.decode(content)
    is_whole = content == programs.encode(history, path.suffix)
    return history if is_whole else f"a damaged save of {len(content)} bytes"
