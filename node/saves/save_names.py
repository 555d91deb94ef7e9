"""Says from a path which saves of a run it belongs with. A name alone never keeps a file out of a snapshot."""

import re

from node.base.files.paths import name_of
from node.saves.growth import DOCUMENT_ENDINGS
from node.saves.names import is_log, may_be_save, mentions_data, mentions_state
from node.saves.namesakes import MEDIA
from protocol.steps import is_called_latest, is_setting

_STATE_ENDINGS = (".chk", ".cpt", ".ckp", ".rst", ".restart", ".msgpack", ".eqx", ".distcp")
_TEMPORARY = re.compile(
    r"[-_.](?:tmp|temp|partial|new)(?:[-_.][0-9a-z]{6,16}|[-_.]?[0-9]+)?(?![a-z0-9])|\.part$|(?<![^/])\.?tmp[-_.]",
    re.IGNORECASE,
)
_NUMBER = re.compile(r"[0-9]+")
_HALF = re.compile(
    r"(?<![a-z])(?:states?|opt|optim|optimizer|sched|scheduler|scaler|rng|trainer)(?![a-z])", re.IGNORECASE
)
_OCCASIONAL = re.compile(r"best|final|~", re.IGNORECASE)  # `~` marks a copy that spore has kept
POINTER_BYTES_MAX = 1024  # of a file that may say which save is the newest
_POINTER = re.compile(r"last|latest|current|checkpoint|ckpt", re.IGNORECASE)


def final_path(path: str) -> str:
    """Return the path that a temporary file or directory will be renamed to. Any other path is unchanged."""
    return _TEMPORARY.sub("", path)


def final_name(path: str) -> str:
    return final_path(name_of(path))


def pattern_of(path: str) -> str:
    """Return what a file has in common with its counterparts in other saves: its final path without numbers."""
    return _NUMBER.sub("#", final_path(path))


def numbers_in(text: str) -> tuple[int, ...]:
    """Return the numbers in a name or in a short text."""
    return tuple(map(int, _NUMBER.findall(text)))


def is_report(path: str) -> bool:
    """Whether a file is named like a log, a document or an image. It may accompany a save, but is none by itself."""
    return is_log(path) or path.lower().endswith((*DOCUMENT_ENDINGS, *MEDIA, ".md"))


def resembles_save(path: str) -> bool:
    """Whether a file or directory is named like a program's state, in any format."""
    path = final_path(path)
    if may_be_save(path):
        return True
    if is_report(path) or mentions_data(path):
        return False
    return path.endswith(_STATE_ENDINGS) or mentions_state(path)


def names_a_half(path: str) -> bool:
    """Whether a file is named like the state that accompanies a model's weights."""
    return _HALF.search(name_of(path)) is not None


def may_be_half(path: str) -> bool:
    """Whether a file may belong to a save of numbered and overwritten files. `best.pt` and `last.pt` are whole."""
    if _OCCASIONAL.search(name_of(path)) or mentions_data(path) or is_setting(path) or is_log(path):
        return False
    return names_a_half(path) or (resembles_save(path) and not is_called_latest(path))


def resembles_pointer(path: str) -> bool:
    """Whether a file is named like one that says which save is the newest, such as `latest`."""
    return _POINTER.search(name_of(path)) is not None
