"""`spore run --input`: restores the code and the data that a command reads, while the run's own files are restored.

Each input has a worker process, which a preemption can end at once. A lock in the data directory keeps another run on
this node from replacing an input while this run's command uses it.
"""

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import IO, Any

from node.base.host.interpreter import python_running
from node.base.ipc.client import ask
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.base.render.text import moment
from node.capture.watch.input_files import STATE
from node.commands.workflows.errors import usage_errors
from node.run.options import InputOption, Options
from protocol.errors import Code

POLL_SECONDS = 0.05
RETRY_SECONDS = 0.5
SUBDIRECTORY_ADVICE = (
    "give --dir only the subdirectory that the command saves into, as in `--dir outputs`. If the command saves into "
    "its working directory, start it there, as in `--dir outputs -- env -C outputs python ../train.py`"
)


@dataclass(frozen=True, slots=True)
class _PlacedInput:
    """An input's version, and where it goes. `path` is the directory, or the file in `folder`."""

    row: dict[str, Any]
    folder: Path
    path: Path


@dataclass(frozen=True, slots=True)
class _Worker:
    """The process that restores one input. It writes its result to a temporary file, as JSON."""

    placed: _PlacedInput
    process: subprocess.Popen[bytes]
    result: IO[bytes]


def check_options(options: Options, is_rehearsal: bool) -> None:
    """Raise CommandError if the inputs cannot be combined with the other options."""
    if options.inputs and options.to is not None:
        raise CommandError("--input needs a cluster, and a run with --to has none; copy the files first", EXIT_USAGE)
    if options.inputs and is_rehearsal:
        raise CommandError("--input cannot be combined with --rehearse; copy the files here first", EXIT_USAGE)


class Inputs:
    """The inputs of one attempt. Call `begin`, then `finish` before the command starts, and `close` after it."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._workers: list[_Worker] = []
        self._resources = ExitStack()

    def begin(self, options: Options, token: str, is_new: bool, job: str = "") -> None:
        """Choose each input's version and path, and start its worker. Raises CommandError if the paths conflict.

        A continued run keeps its versions, and one that `is_new` takes the newest. Only the host with the run's lease
        has a `token`. The versions are kept so that a preemption does not change the code or the data in the middle of
        a training.
        """
        if not options.inputs:
            return
        rows = self._choose_versions(options, token, is_new or options.newest_inputs, job)
        inputs = list(map(_place_input, options.inputs, rows, strict=True))
        distinct_paths = {placed.path for placed in inputs}
        if len(distinct_paths) < len(inputs):
            raise CommandError("two inputs have the same path; give each its own, as in NAME=DIR", EXIT_USAGE)
        stored = _stored_directories(options, agent_root=rows[0]["root"])
        for placed in inputs:
            _refuse_inside(placed, stored, options.given)
        for placed in inputs:
            with usage_errors(writing=placed.folder):
                placed.folder.mkdir(parents=True, exist_ok=True)
        for placed in inputs:
            other_inputs = [other.path for other in inputs if other is not placed]
            self._start_worker(options, placed, spared=[*stored, *other_inputs])

    def _choose_versions(self, options: Options, token: str, newest: bool, job: str) -> list[dict[str, Any]]:
        """Ask the agent which version of each input to use. Retries while that is undecided or unavailable.

        The agent records the choice for the run, so that other hosts and later attempts get the same versions. A host
        without the run's lease waits here for the first host's choice.
        """
        names = [each.name for each in options.inputs]
        question = {"run": options.name, "names": names, "token": token, "newest": newest, "job": job}
        until = time.monotonic() + options.wait_seconds
        has_announced_wait = False
        while True:
            try:
                rows: list[dict[str, Any]] = ask(options.data, "run_inputs", **question)
                return rows
            except CommandError as error:
                if error.code not in (Code.IN_PROGRESS, Code.UNAVAILABLE) or time.monotonic() > until:
                    raise
                if token and not has_announced_wait:
                    self._say(f"waiting up to {options.wait_seconds:g} s: {error}")
            has_announced_wait = True
            time.sleep(RETRY_SECONDS)

    def _start_worker(self, options: Options, placed: _PlacedInput, spared: Sequence[Path]) -> None:
        """Start the process that restores one input without touching the `spared` paths.

        This process keeps the worker's lock file open, so the input stays locked until the attempt ends.
        """
        state = options.data / STATE / sha256(os.fsencode(placed.path)).hexdigest()[:32]
        with usage_errors(writing=state.parent):
            state.parent.mkdir(exist_ok=True)
            lock = self._resources.enter_context(state.with_suffix(".lock").open("ab"))
            result = self._resources.enter_context(tempfile.TemporaryFile(dir=state.parent))  # noqa: SIM115
        order = {
            **{key: placed.row[key] for key in ("name", "type", "version", "digest")},
            "data": str(options.data),
            "folder": str(placed.folder),
            "spared": list(map(str, spared)),
            "state": str(state),
            "lock": lock.fileno(),
            "wait_seconds": options.wait_seconds,
        }
        command = [*python_running("node.run.restoring.input_worker"), json.dumps(order)]
        worker = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=result, pass_fds=[lock.fileno()])
        self._resources.callback(worker.wait)
        self._resources.callback(worker.kill)
        self._workers.append(_Worker(placed, worker, result))

    def finish(self, is_stopped: Callable[[], object]) -> None:
        """Wait until all inputs are in place, or until the attempt is asked to stop. Raises CommandError.

        The command must not start with a part of its code or data. A preemption need not wait for the downloads,
        because no command starts then.
        """
        while self._workers and not is_stopped():
            ended = next((worker for worker in self._workers if worker.process.poll() is not None), None)
            if ended is None:
                time.sleep(POLL_SECONDS)
            else:
                self._workers.remove(ended)
                self._report_result(ended)

    def _report_result(self, worker: _Worker) -> None:
        """Tell the user where an input is now. Raises CommandError if its worker failed: the command needs it."""
        placed = worker.placed
        name = placed.row["name"].removeprefix("watch/")
        if worker.process.returncode:
            message = f"the process that restores the input {name} exited with {worker.process.returncode}"
            raise CommandError(message, code=Code.PROGRAM_FAILED)
        worker.result.seek(0)
        outcome = json.load(worker.result)
        if "error" in outcome:
            raise CommandError(f"the input {name} cannot be restored: {outcome['error']}", code=Code(outcome["code"]))
        for note in outcome["notes"]:
            self._say(f"{name}: {note}")
        newer = "; there is a newer one, which --newest-inputs takes" if placed.row["outdated"] else ""
        self._say(f"input {name} is in {placed.path}, in its version from {moment(placed.row['time'])}{newer}")

    def close(self) -> None:
        """Kill the workers that still run, and unlock the inputs."""
        self._resources.close()


def visible_directories(options: Options, data: Path) -> list[Path]:
    """Return the directories in which spore keeps no files of its own: the run's, the inputs' and the watched ones."""
    inputs = [Path(os.path.realpath(each.folder or each.name.rpartition("/")[2])) for each in options.inputs]
    return [*options.given, *inputs, *_watched_directories(data)]


def _stored_directories(options: Options, agent_root: str) -> list[Path]:
    """Return the directories that an input must not change: the run's, all watched ones, and the agent's own."""
    of_agent = [Path(os.path.realpath(folder)) for folder in (options.data, agent_root)]
    return [*options.given, *options.folders, *_watched_directories(options.data), *of_agent]


def _watched_directories(data: Path) -> list[Path]:
    return [Path(row["path"]) for row in ask(data, "watches", only="running") if row["watched"]]


def _place_input(given: InputOption, row: dict[str, Any]) -> _PlacedInput:
    """Decide where an input goes. Without a DIR it gets the last part of its name, in the current directory."""
    base_name = row["name"].rpartition("/")[2]
    is_file = row["type"] == "file"
    default = "." if is_file else base_name
    folder = Path(os.path.realpath(given.folder or default))
    return _PlacedInput(row, folder, folder / base_name if is_file else folder)


def _refuse_inside(placed: _PlacedInput, stored: Sequence[Path], of_run: Sequence[Path]) -> None:
    """Raise CommandError if an input would be inside a directory that spore stores, which would upload it again."""
    for folder in stored:
        if placed.path.is_relative_to(folder):
            why = f"the input {placed.row['name']} would be in {folder}, whose files spore stores"
            advice = "name a directory outside it, as in --input NAME=DIR, or end a watch with `spore unwatch`"
            if folder in of_run and Path.cwd().is_relative_to(folder):
                advice = SUBDIRECTORY_ADVICE
            raise CommandError(f"{why}; {advice}", EXIT_USAGE)
