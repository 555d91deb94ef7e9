"""`spore run`: run a command so that it continues on any machine."""

import os
import shlex
import signal
from pathlib import Path
from typing import Any

import click

from node.base.ipc.address import FOLDER_VARIABLE
from node.cli.options import SECONDS, UserPath, command, usable_default_folder
lazy from node.run.attempt import run_command
lazy from node.run.hosts.launcher import detect
lazy from node.run.options import InputOption, Options, ResumeOptions
lazy from node.run.rehearsal import sequence
lazy from node.run.restoring.inputs import check_options
lazy from node.run.writer.directories import main_of_new_run

WAIT_SECONDS = 120.0
HOSTS_SECONDS = 900.0  # as long as torchrun waits for the other hosts
REHEARSAL_SECONDS = 900.0  # for each save; a trainer may first download and compile its model
NOTICE_SIGNALS = ("TERM", "INT", "HUP", "QUIT", "USR1", "USR2", "NONE")


class Switch(click.Option):
    """A flag whose variable is 0 or 1. A typo in a job's environment must not turn a check off."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        value = super().resolve_envvar_value(ctx)
        if value not in (None, "0", "1"):
            raise click.UsageError(f"${self.envvar} is {value!r}; set it to 0 or 1", ctx)
        return value


def _signal_name(_context: click.Context, _option: click.Parameter, text: str) -> int | None:
    name = text.upper().removeprefix("SIG")
    if name not in NOTICE_SIGNALS:
        raise click.BadParameter(f"{text!r} is not one of {', '.join(NOTICE_SIGNALS)}")
    return None if name == "NONE" else signal.Signals[f"SIG{name}"]


def _arguments(_context: click.Context, _option: click.Parameter, text: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(text))
    except ValueError as error:
        raise click.BadParameter(f"{text!r} cannot be split into arguments: {error}") from None


def _globs(_context: click.Context, _option: click.Parameter, globs: tuple[str, ...]) -> tuple[str, ...]:
    for glob in globs:
        if glob.startswith("/") or ".." in glob.split("/") or not glob.strip("./"):
            raise click.BadParameter(f"{glob!r} must be relative to DIR, as in 'checkpoints/*.pt'")
    return tuple(glob.removeprefix("./").rstrip("/") for glob in globs)


@command(
    "spore run --name run7 --dir outputs -- python -m train",
    "spore run --name run7 --dir outputs --resume-args '--resume {path}' -- python -m train",
    "spore run --name run7 --dir outputs --resume-args '--from {path}' -- python -m train {resume} fit",
    "spore run --name run7 --dir outputs --input code=. --input data -- python -m train",
    "spore run --name run7 --dir outputs -- torchrun --nnodes 4 --node-rank 1 -m train",
    "spore run --name run7 --dir outputs --to s3://bucket/runs -- ./train.sh",
)
@click.argument("words", metavar="-- COMMAND...", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--name", "run_name", metavar="NAME", required=True, help="The run's name, the same on every machine.")
@click.option(
    "--dir",
    "outputs",
    metavar="DIR",
    required=True,
    multiple=True,
    type=UserPath(file_okay=False),
    help="Where the command saves. Repeat it for more directories.",
)
@click.option(
    "--input",
    "inputs",
    metavar="NAME[=DIR]",
    multiple=True,
    help="First restore this watched directory or artifact, in the version that the run began with. Repeatable.",
)
@click.option("--newest-inputs", is_flag=True, help="Continue with the newest version of each input.")
@click.option(
    "--resume-args",
    metavar="ARGS",
    default="",
    callback=_arguments,
    help="If there is a checkpoint, add these at the end, or for the word {resume}. They may have {path} and {step}.",
)
@click.option(
    "--checkpoints",
    metavar="GLOB",
    multiple=True,
    callback=_globs,
    help="Resume only from the files or directories in DIR that match. Repeatable.",
)
@click.option(
    "--require-resume/--no-require-resume",
    cls=Switch,
    default=True,
    envvar="SPORE_REQUIRE_RESUME",
    help="Stop a command that starts over instead of reading its checkpoint (default: on).",
)
@click.option("--rehearse", is_flag=True, help="Test on this machine alone whether the command survives a preemption.")
@click.option(
    "--auto-resume/--no-auto-resume",
    cls=Switch,
    default=None,
    envvar="SPORE_AUTO_RESUME",
    help="Pass Transformers and Lightning their checkpoint, or inject no code (default: only label their saves).",
)
@click.option(
    "--resume-anyway",
    metavar="PATH",
    type=UserPath(),
    help="Pass this checkpoint to a trainer although spore has reported a difference.",
)
@click.option("--no-mkdir", is_flag=True, help="Without a checkpoint, start the command without the first DIR.")
@click.option("--no-log", is_flag=True, envvar="SPORE_NO_LOG", help="Keep neither the output nor the command line.")
@click.option("--events", metavar="FILE", type=UserPath(dir_okay=False), help="Append the attempt's events as JSON.")
@click.option("--keep-last", metavar="N", type=click.IntRange(1, 1000), help="Keep the last N saves (default: 3).")
@click.option(
    "--to",
    metavar="URL|DIR",
    envvar="SPORE_TO",
    help="Keep the run in this bucket or directory (default: $SPORE_TO).",
)
@click.option(
    "--require-mount/--no-require-mount",
    cls=Switch,
    default=True,
    envvar="SPORE_REQUIRE_MOUNT",
    help="Refuse a directory of --to that is on the run's own disk or the system's (default: on).",
)
@click.option(
    "--notice-signal",
    metavar="SIGNAL",
    default="TERM",
    callback=_signal_name,
    help="Send this signal on a preemption notice, or NONE (default: TERM).",
)
@click.option(
    "--wait",
    metavar="S",
    type=SECONDS,
    help="Wait S for unreachable nodes or buckets (default: 120) and other hosts (900).",
)
@click.option(
    "--safe-wait",
    metavar="S",
    type=SECONDS,
    envvar="SPORE_SAFE_WAIT",
    help="At the end, exit with 74 after S without upload progress (default: $SPORE_SAFE_WAIT, or --wait).",
)
@click.option(
    "--hosts", metavar="N", type=click.IntRange(1), help="The job's number of hosts (default: the launcher's)."
)
@click.option("--host-rank", metavar="K", type=click.IntRange(0), help="This host's number among them, from 0.")
@click.option("--whole", is_flag=True, help="Restore the files of all hosts on this one.")
@click.option("--again", is_flag=True, help="Run the command although the run has finished.")
@click.option("--fresh", is_flag=True, help="Start over under this name, once. The earlier saves stay in the history.")
@click.option(
    "--same-run",
    cls=Switch,
    is_flag=True,
    envvar="SPORE_SAME_RUN",
    help="Treat a changed command as the same training, as when it has a job's id.",
)
@click.option("--force", is_flag=True, help="Start even if newer checkpoints may be on unreachable nodes.")
@click.option("--node", metavar="NAME", envvar="SPORE_NODE", help="The name to join as (default: $SPORE_NODE).")
@click.option(
    "--data-dir",
    "data",
    metavar="DIR",
    type=UserPath(),
    envvar=FOLDER_VARIABLE,
    default=usable_default_folder,
    help=f"The node's data directory (default: ${FOLDER_VARIABLE}, or ~/.spore).",
)
def run(
    words: tuple[str, ...],
    run_name: str,
    outputs: tuple[Path, ...],
    inputs: tuple[str, ...],
    resume_args: tuple[str, ...],
    checkpoints: tuple[str, ...],
    rehearse: bool,
    resume_anyway: Path | None,
    no_mkdir: bool,
    no_log: bool,
    events: Path | None,
    keep_last: int | None,
    to: str | None,
    notice_signal: int | None,
    wait: float | None,
    safe_wait: float | None,
    hosts: int | None,
    host_rank: int | None,
    node: str | None,
    data: Path,
    **switches: Any,  # each has its name in `Options`
) -> int:
    """Run a training command so that it continues on any machine.

    Starts or finds the agent, joining with $SPORE_TOKEN if needed. Restores DIR, sets $SPORE_RESUME_FROM, and
    checks that the command reads that checkpoint. Replicates DIR while the command runs and when it ends. Then stores
    the command's other saves in the working directory. Exits with the command's code, with 75 after a preemption, or
    with 74 if any of that is not safe. For a job on several hosts, run it on each of them.
    """
    given = tuple(each.resolve() for each in outputs)
    launch = detect(words, os.environ, hosts, host_rank)
    options = Options(
        name=run_name,
        folder=main_of_new_run(given, launch.hosts),
        data=Path(os.path.abspath(data)),
        command=words,
        node=node,
        keep_last=keep_last or 0,
        to=to,
        notice_signal=notice_signal,
        wait_seconds=WAIT_SECONDS if wait is None else wait,
        launch=launch,
        hosts_seconds=HOSTS_SECONDS if wait is None else wait,
        resume=ResumeOptions(resume_args, checkpoints, resume_anyway),
        events=events,
        given=given,
        mkdir=not no_mkdir,
        safe_wait_seconds=safe_wait,
        keeps_output=not no_log,
        inputs=tuple(map(InputOption.parse, inputs)),
        **switches,
    )
    return _start(options, rehearse, wait)


def _start(options: Options, rehearse: bool, wait: float | None) -> int:
    check_options(options, rehearse)
    if rehearse:
        return sequence.rehearse(options, REHEARSAL_SECONDS if wait is None else wait)
    return run_command(options)


run.allow_interspersed_args = False  # options after the program's name are the program's, also without `--`
