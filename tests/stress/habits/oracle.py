"""Reads the trainer's copies with the user's commands, and compares them with what the programs wrote."""

import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.stress.habits.programs import NOTHING, Files
from tests.stress.habits.writers import Writer
from tests.support.clusters.default_pairs import RENTAL, TORN, TRAINER, DefaultPair


@dataclass(slots=True)
class Copies:
    """The states that the trainer has of one program's directory, by where they were found."""

    whole: dict[str, Files] = field(default_factory=dict)  # under the ordinary names, the newest first
    torn: dict[str, Files] = field(default_factory=dict)


def watch_name(seed: int) -> str:
    return f"seed{seed}"


def faults_of(fleet: DefaultPair, writer: Writer, ending: str) -> list[str]:
    """Check the trainer's copies. The rental must be gone, so that no command can download from it."""
    with tempfile.TemporaryDirectory(dir=fleet.folder) as scratch:
        read = _copies_in_root if writer.plan.place == "root" else _copies_in_watch
        copies = read(fleet, writer, Path(scratch))
    return [*_missing_work(writer, copies, ending), *_false_names(writer, copies), *_surplus(copies, ending)]


def _missing_work(writer: Writer, copies: Copies, ending: str) -> Iterator[str]:
    states = [*copies.whole.values(), *copies.torn.values()]
    progress = max(map(writer.program.progress, states), default=NOTHING)
    if progress < writer.required_step:
        found = "no step" if progress == NOTHING else f"step {progress}"
        yield f"after the {ending}, the trainer has {found} of {writer.step}, and needs step {writer.required_step}"
    newest_whole = next(iter(copies.whole.values()), {})
    if writer.plan.starts_whole and writer.program.progress(newest_whole) == NOTHING:
        yield "the ordinary name no longer has a whole copy, although the program began with one"
    if writer.error:
        yield f"the program failed: {writer.error}"


def _false_names(writer: Writer, copies: Copies) -> Iterator[str]:
    program = writer.program
    for source, files in copies.whole.items():
        if wrong := {name: len(content) for name, content in files.items() if not program.is_whole(name, content)}:
            yield f"{source} has unfinished content under ordinary names, with these sizes: {wrong}"
        elif writer.plan.place == "root" and not program.is_one_moment(files):
            yield f"{source} has files of several moments"
        elif program.keeps_open and program.progress(files) > 0:
            yield f"{source} has a copy of the open file at step {program.progress(files)} under the ordinary name"


def _surplus(copies: Copies, ending: str) -> Iterator[str]:
    allowed = 2 if ending == "kill" else 1  # a kill may come between an upload and the deletion of the previous copy
    if len(copies.torn) > allowed:
        yield f"the trainer keeps {len(copies.torn)} torn copies: {list(copies.torn)}"


def _copies_in_root(fleet: DefaultPair, writer: Writer, scratch: Path) -> Copies:
    """Read every kept version, and the replica that the trainer's programs would open."""
    plan, copies = writer.plan, Copies()
    names = [row["name"] for row in fleet.rows(TRAINER, "ls") if plan.folder in row["name"]]
    for number, name in enumerate(names):
        versions = fleet.ask(TRAINER, "versions", name=name)  # also those of the name's torn copies
        for version in (each for each in versions if each["name"] == name):
            target = scratch / f"{number}-{version['digest']}"
            output = target if plan.habit == "directory" else target / plan.file_name
            if fleet.download(name, output, "--version", version["digest"]):
                states = copies.torn if TORN in name else copies.whole
                states[f"version {version['digest'][:12]} of {name}"] = _read(target)
    root = fleet.nodes[TRAINER].root
    for folder in (root / plan.folder, root / "peers" / RENTAL / plan.folder):
        if replicas := _without_torn(_read(folder)):
            copies.whole["the replica"] = replicas
    return copies


def _copies_in_watch(fleet: DefaultPair, writer: Writer, scratch: Path) -> Copies:
    """Read the snapshot that a plain restore returns."""
    target = scratch / "restored"
    name = watch_name(writer.plan.seed)
    fleet.spore(TRAINER, "restore", name, str(target), "--only", f"{writer.plan.folder}*", check=False)
    files = _read(target / writer.plan.folder)
    whole = _without_torn(files)
    torn = {name.replace(TORN, ""): content for name, content in files.items() if TORN in name}
    torn |= _read(target / f"{writer.plan.folder}{TORN}")
    whole.pop(f"{writer.plan.file_name}.tmp", None)  # a watch has every file, and this one's name claims nothing
    return Copies({"the snapshot": whole}, {"the snapshot": whole | torn} if torn else {})


def _without_torn(files: Files) -> dict[str, bytes]:
    return {name: content for name, content in files.items() if TORN not in name}


def _read(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
