"""Words the ways to go on after a command has started over."""

from pathlib import Path

from node.run.checkpoint.inventory import Checkpoint
from node.run.options import Options

OWN_OPTION = (
    "pass the trainer's own option as in --resume-args '--resume {path}', or load $SPORE_RESUME_FROM in the script"
)
WAYS_TO_RESUME = f"to resume, add --auto-resume for Transformers or Lightning, {OWN_OPTION}"


def remedies_for(options: Options, checkpoint: Checkpoint | None, is_declined: bool = False) -> list[str]:
    """Return the remedies that apply to this line, the way to resume first.

    `checkpoint` is the one whose path the command can get. `is_declined` says that Transformers or Lightning has got
    none, and that the user was told why.
    """
    remedies = [_way_to_resume(options, checkpoint, is_declined)]
    empties_working_directory = any(map(Path.cwd().is_relative_to, options.folders))
    if options.fresh or empties_working_directory:  # --fresh has acted already, or would be refused
        remedies.append("to start over, choose a new --name and an empty --dir")
    else:
        remedies.append("to start over, add --fresh")
    if not is_declined:
        remedies.append("if the command is right to repeat this work, as in a first fold, add --no-require-resume")
    return remedies


def _way_to_resume(options: Options, checkpoint: Checkpoint | None, is_declined: bool) -> str:
    if is_declined and not options.auto_resume:
        return "to resume, add --auto-resume"
    if checkpoint is None:
        return (
            "to resume, make the script load its save, or select it with --checkpoints and pass it with --resume-args"
        )
    if options.resume.arguments:
        return f"to resume, check that --resume-args has the trainer's option, and that it can load {checkpoint.label}"
    return f"to resume, {OWN_OPTION}"
