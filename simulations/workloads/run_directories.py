"""The directory of a simulated trainer: its checkpoints, a pack of other files, and a log."""

from dataclasses import dataclass, replace
from hashlib import blake2b
from random import Random

from protocol.steps import newest_of
from protocol.streams.summary import Summary
from protocol.values import DIGEST_BYTES, Digest
from simulations.checks.runs import Content, Save

STEPS_PER_SAVE = 100
OTHER_FILES = 6  # such as configs and samples
OTHER_BYTES = 20_000


@dataclass(frozen=True, slots=True)
class Layout:
    """How the trainers of one run save."""

    numbered: bool  # `checkpoint-STEP`; otherwise each save replaces `last.pt`, and no name shows the step
    saves_kept: int
    save_bytes: int
    shard_bytes: tuple[int, ...] = ()  # the files of a save beside its largest one


def files_of(save: Save, layout: Layout) -> dict[Digest, int]:
    """Return the contents of a save's files, with their sizes."""
    files = {save.digest: layout.save_bytes - sum(layout.shard_bytes)}
    for number, size in enumerate(layout.shard_bytes):
        files[blake2b(save.digest + bytes([number]), digest_size=DIGEST_BYTES).digest()] = size
    return files


def with_save(content: Content, layout: Layout, step: int, random: Random) -> Content:
    """Return a directory after the trainer has saved, and has deleted its oldest checkpoints."""
    path = f"checkpoint-{step}" if layout.numbered else "last.pt"
    others = [save for save in content.saves if save.path != path]
    save = Save(path, step, random.randbytes(DIGEST_BYTES))
    saves = (*others, save)[-layout.saves_kept :]
    return Content(saves, content.other_files or random.randbytes(DIGEST_BYTES), content.log_lines + 1)


def with_torn_save(content: Content) -> Content:
    """Return a directory whose trainer deleted its oldest checkpoint to make space, and died during the next save."""
    return replace(content, saves=content.saves[1:], log_lines=content.log_lines + 1)


def with_log_line(content: Content) -> Content:
    return replace(content, log_lines=content.log_lines + 1)


def save_times(content: Content) -> dict[str, int]:
    """Return the order in which the checkpoints were saved, as the watch reads it from the listing."""
    return {save.path: at for at, save in enumerate(content.saves)}


def newest_save(content: Content) -> Save | None:
    """Return the checkpoint that the watch names, and from which a trainer resumes."""
    path = newest_of(save_times(content))
    return next((save for save in content.saves if save.path == path), None)


def described(content: Content, layout: Layout) -> Summary:
    """Return the fields of a snapshot's summary that depend only on its files."""
    loose = OTHER_FILES * bool(content.other_files) + bool(content.log_lines)
    size = len(content.saves) * layout.save_bytes + OTHER_BYTES * bool(content.other_files) + content.log_lines
    summary = Summary(files=loose + len(content.saves), size=size, loose=loose, private_to="")
    newest = newest_save(content)
    if newest is None:
        return summary
    step = newest.step if layout.numbered else -1
    return replace(summary, checkpoint=newest.path, step=step, save_size=layout.save_bytes)
