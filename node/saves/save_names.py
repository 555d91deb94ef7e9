"""Says from a path which saves of a run it belongs with.

Extensions and numbers group the files. A word may hasten a snapshot or keep more, and helps a restore find a pointer.
"""

import re

from node.base.files.paths import name_of
from node.saves.growth import DOCUMENT_ENDINGS
from node.saves.names import SAVE_ENDINGS, STATE_OR_DATA_ENDINGS, is_log, may_be_save, mentions_data, mentions_state
from node.saves.namesakes import MEDIA

_STATE_ENDINGS = (*SAVE_ENDINGS, ".chk", ".cpt", ".ckp", ".rst", ".restart", ".msgpack", ".eqx", ".distcp")
_TEMPORARY = re.compile(
    r"[-_.](?:tmp|temp|partial|new)(?:[-_.][0-9a-z]{6,16}|[-_.]?[0-9]+)?(?![a-z0-9])|\.part$|(?<![^/])\.?tmp[-_.]",
    re.IGNORECASE,
)
_NUMBER = re.compile(r"[0-9]+")
_OCCASIONAL = re.compile(r"best|final", re.IGNORECASE)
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


def has_state_ending(path: str) -> bool:
    """Whether a file has an extension that programs use only for their state."""
    return final_path(path).endswith(_STATE_ENDINGS)


def may_have_state(path: str) -> bool:
    """Whether a file has an extension that programs use for their state, and perhaps also for data."""
    return final_path(path).endswith((*_STATE_ENDINGS, *STATE_OR_DATA_ENDINGS))


def resembles_save(path: str) -> bool:
    """Whether a file or directory is named like a program's state. That may hasten its snapshot, or keep it longer."""
    path = final_path(path)
    if may_be_save(path):
        return True
    if is_report(path) or mentions_data(path):
        return False
    return path.endswith(_STATE_ENDINGS) or mentions_state(path)


def is_occasional(path: str, folder: str) -> bool:
    """Whether a path below a directory is named like a best or final model, which most saves do not write."""
    return _OCCASIONAL.search(path.removeprefix(folder)) is not None


def resembles_pointer(path: str) -> bool:
    """Whether a file is named like one that says which save is the newest, such as `latest`."""
    return _POINTER.search(name_of(path)) is not None
