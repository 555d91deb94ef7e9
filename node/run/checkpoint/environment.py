"""Tells the command about its run and its checkpoints, through variables and through files that are kept current."""

import json
import os
import shlex
import shutil
import socket
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from node.agent.alerts.settings import TO_VARIABLE
from node.base.host.atomic_files import replace_file
from node.base.ipc.address import FOLDER_VARIABLE
from node.base.ipc.errors import EXIT_USAGE
from node.run.agent.nodes import TOKEN_VARIABLE
from node.run.checkpoint import auto_resume
from node.run.checkpoint.injected.spore_auto_resume import (
    AGAIN_VARIABLE,
    ANYWAY_VARIABLE,
    REQUIRED_VARIABLE,
    SWITCH_VARIABLE,
    labels,
)
from node.run.checkpoint.inventory import Checkpoint
from node.run.checkpoint.resume_arguments import RESUME
from node.run.checkpoint.seeds import write_seeds
from node.run.options import Options
from storage.portable.descriptors import open_descriptor
from storage.portable.file_locks import try_lock
from storage.portable.no_follow import FOLDER_FLAGS

RESUME_VARIABLE = "SPORE_RESUME_FROM"
LIST_VARIABLE = "SPORE_CHECKPOINTS_FILE"
FOLDERS_VARIABLE = "SPORE_RUN_DIRS"
TEMPORARY_PREFIX = "spore-run-"

# torchrun starts its workers with the program in $PYTHON_EXEC (torch/distributed/run.py, config_from_args), and counts
# its restarts in $TORCHELASTIC_RESTART_COUNT. A restarted worker waits up to a minute for a scan that began after the
# crash. Without a $PYTHON_EXEC of the user's, the interpreter is the first word of torchrun's own command line.
_WORKER = """#!/bin/sh
here=${0%/*} waited=0
if [ "${TORCHELASTIC_RESTART_COUNT:-0}" != 0 ] && true >"$here/request-$$"; then
    while [ -e "$here/request-$$" ] && [ $((waited += 1)) -le 600 ]; do sleep 0.1; done
fi
. "$here/current.sh"
exec "${PYTHON_EXEC:-$(tr '\\0' '\\n' <"/proc/$PPID/cmdline" | head -n 1)}" "$@"
"""
# Each of these gives a worker its resume arguments, which replace `%s`.
_APPEND = 'set -- "$@" %s\n'
_REPLACE = f"""for word do
    shift
    if [ "$word" = '{RESUME}' ]; then set -- "$@" %s; else set -- "$@" "$word"; fi
done
"""


def inherited() -> dict[str, str]:
    """Return this process's variables for the command, without secrets that it might print, and without stale paths."""
    own = (
        TOKEN_VARIABLE,
        TO_VARIABLE,
        RESUME_VARIABLE,
        LIST_VARIABLE,
        AGAIN_VARIABLE,
        ANYWAY_VARIABLE,
        REQUIRED_VARIABLE,
        SWITCH_VARIABLE,
    )
    return {key: value for key, value in os.environ.items() if key not in own}


def command_environment(
    options: Options, node_directory: Path, checkpoint: Checkpoint | None, files: CommandFiles
) -> dict[str, str]:
    """Return the variables that the command of each rank gets in addition to the `inherited` ones.

    Through them a script or spore's injected code finds the agent, the run's directories and the checkpoint to resume
    from.
    """
    variables = {
        FOLDER_VARIABLE: str(node_directory),
        FOLDERS_VARIABLE: os.pathsep.join(map(str, options.folders)),
    }
    if checkpoint is not None:
        variables[RESUME_VARIABLE] = str(checkpoint.absolute)
    if options.again:
        variables[AGAIN_VARIABLE] = "1"
    elif options.require_resume:
        variables[REQUIRED_VARIABLE] = "1"
    if options.resume.anyway is not None:
        variables[ANYWAY_VARIABLE] = os.path.realpath(options.resume.anyway)
        variables[SWITCH_VARIABLE] = "1"
    if options.auto_resume is not None:
        variables[SWITCH_VARIABLE] = "1" if options.auto_resume else "0"
    variables |= auto_resume.environment(inherited() | variables, options.name)
    return variables | files.variables


class CommandFiles:
    """A private temporary directory with the list of checkpoints. Without one, `folder` is None and nothing fails.

    The directory is locked while it is in use, which also keeps systemd-tmpfiles from aging it out (tmpfiles.d(5)).
    """

    def __init__(self) -> None:
        self.folder: Path | None = None
        self.variables: dict[str, str] = {}
        self._passing = _APPEND
        self._lock = ExitStack()
        with suppress(OSError):
            _delete_abandoned()
        with suppress(OSError):
            self.folder = Path(tempfile.mkdtemp(prefix=TEMPORARY_PREFIX))
            self.variables[LIST_VARIABLE] = str(self.folder / "checkpoints.json")
            self._lock.enter_context(_locked(self.folder))
            (self.folder / _marker_name()).touch()

    def close(self) -> None:
        """Delete the directory, and release its lock."""
        if self.folder is not None:
            shutil.rmtree(self.folder, ignore_errors=True)
        self._lock.close()

    def index_labels(self, options: Options, command: Sequence[str]) -> None:
        """Read the restored checkpoints' labels for automatic resume. Call this before the agent observes reads."""
        if self.folder is not None and options.auto_resume is not False:
            restored = labels.write_index(options.folders, self.folder)
            write_seeds(restored, command, options.again, self.folder)

    def wrap_workers(self, has_placeholder: bool) -> bool:
        """Make torchrun start its workers through a script that adds the current checkpoint. Returns if it will."""
        self._passing = _REPLACE if has_placeholder else _APPEND
        self._write_atomically("worker", _WORKER, mode=0o700)
        if self.folder is None or not os.access(self.folder / "worker", os.X_OK):  # false on a noexec mount
            return False
        self.variables["PYTHON_EXEC"] = str(self.folder / "worker")
        return True

    def publish(
        self, order: Sequence[Checkpoint], passed: Checkpoint | None, arguments: Sequence[str], refusal: str
    ) -> None:
        """Replace the list of checkpoints, and the resume arguments for workers that torchrun restarts.

        The observer calls this whenever the checkpoints change, so that a restarted worker resumes from the newest save
        and not from the attempt's first checkpoint. With a `refusal`, the worker prints it and fails.
        """
        rows = [{"path": str(each.absolute), "step": each.step, "saved_at": each.saved_ns / 1e9} for each in order]
        self._write_atomically("checkpoints.json", json.dumps({"checkpoints": rows}))
        if "PYTHON_EXEC" not in self.variables:
            return
        if refusal:
            script = f"printf 'spore: %s\\n' {shlex.quote(refusal)} >&2\nexit {EXIT_USAGE}\n"
        else:
            path = str(passed.absolute) if passed else ""
            values = {RESUME_VARIABLE: path, "PYTHON_EXEC": os.getenv("PYTHON_EXEC")}  # the user's own interpreter
            script = _exports(values) + self._passing % shlex.join(arguments)
        self._write_atomically("current.sh", script)

    def requests(self) -> list[Path]:
        """Return the files of the workers that wait for a scan. Deleting its file lets a worker start."""
        with suppress(OSError):
            if self.folder is not None and "PYTHON_EXEC" in self.variables:
                return list(self.folder.glob("request-*"))
        return []

    def _write_atomically(self, name: str, text: str, mode: int = 0o600) -> None:
        """Replace a file so that the command never reads a part of it. A failure must not end the run."""
        if self.folder is not None:
            with suppress(OSError):
                replace_file(self.folder / name, os.fsencode(text), mode, synced=False)


def _marker_name() -> str:
    """Name the file that marks a directory as ours. Another host that shares $TMPDIR may not see the lock."""
    return f".locked-on-{socket.gethostname()}"


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a directory, which shows that its attempt is alive. Raises OSError if another has it.

    The kernel releases the lock when the attempt is killed, so `_delete_abandoned` can tell which directories are no
    longer in use.
    """
    with open_descriptor(folder, FOLDER_FLAGS) as descriptor:
        if not try_lock(descriptor):
            raise BlockingIOError
        yield


def _delete_abandoned() -> None:
    """Delete the temporary directories of killed attempts: those that this user marked here, and nobody has locked.

    A killed attempt cannot clean up, so each kill would otherwise leave one directory behind.
    """
    for folder in Path(tempfile.gettempdir()).glob(f"{TEMPORARY_PREFIX}*"):
        with suppress(OSError):  # it has no marker, or it is locked
            marker = (folder / _marker_name()).lstat()
            if marker.st_uid == os.geteuid():
                with _locked(folder):
                    shutil.rmtree(folder)


def _exports(values: Mapping[str, str | None]) -> str:
    """Return shell commands that set these variables, and unset those without a value."""
    lines = (f"export {name}={shlex.quote(value)}\n" if value else f"unset {name}\n" for name, value in values.items())
    return "".join(lines)
