"""Says from a file's path whether it may be a save of a model's state, or a log."""

import re

from protocol.names import INCOMPLETE
from protocol.steps import lowercase_name

SAVE_ENDINGS = (".ckpt", ".pt", ".pth", ".safetensors", ".pth.tar", ".pt.tar", ".keras", ".weights.h5")
ROW_ENDINGS = (".jsonl", ".csv", ".tsv")
LOG_ENDINGS = (".csv", ".tsv", ".out", ".err", ".txt", ".stdout", ".stderr", ".wandb")

_ARRAY_ENDINGS = (".npy", ".npz")  # mostly data, often numbered by step
_GENERAL_ENDINGS = (*_ARRAY_ENDINGS, ".zip", ".pkl", ".pickle", ".joblib", ".h5", ".hdf5")
_OTHER_ENDINGS = (".bin", ".tar", ".dat", ".model", ".weights", ".state", ".chkpt", ".pdparams", ".p", ".sav")
STATE_OR_DATA_ENDINGS = (*_GENERAL_ENDINGS, *_OTHER_ENDINGS)

# Each pattern matches a word of a name.
_MODEL = re.compile(r"(?<![a-z])(?:(?:model|weight|param|checkpoint|ckpt|chkpt)s?|state)(?![a-z])")
_PROGRESS = re.compile(
    r"(?<![a-z])(?:last|latest|best|final|snapshot|save|resume|epoch|steps?|iter|policy|agent|learner|network|net"
    r"|optimizer|ppo|sac|dqn|td3|a2c)(?![a-z])"
)
_DATA = re.compile(
    r"(?<![a-z])(?:pred|sample|eval|metric|result|score|feature|embed|data(?![a-z])|dataset|rollout|hidden|activation"
    r"|logit|output|history|batch|game|episode|traj|cache|log(?![a-z])|stats)"
)
_SAVE_FOLDER = re.compile(r"(?:^|/)(?:checkpoints?|ckpts?|(?:saved_)?models|weights)/[^/]*$")
_LOG = re.compile(
    r"(?<![a-z])(?:logs?|metrics?|events?|history|progress|stats|loss|losses|scalars|monitor|stdout|stderr|console)"
    r"(?![a-z])"
)

_LOG_NAME = re.compile(r"\.(?:log|jsonl)$|\.log\.\d+$|^std(?:out|err)$|tfevents")


def may_be_save(path: str) -> bool:
    """Whether a file is named like a save. Without one of `SAVE_ENDINGS`, it must also have a known format to be one.

    Formats such as pickle and npy are used for data too, so their names must mention a model or its progress.
    """
    if path.endswith(SAVE_ENDINGS):
        return True
    name = lowercase_name(path)
    is_general = name.endswith(_GENERAL_ENDINGS)
    if not (is_general or name.endswith(_OTHER_ENDINGS) or "." not in name):
        return False
    if _DATA.search(name) or name.endswith(f"~{INCOMPLETE}"):
        return False
    if _MODEL.search(name):
        return True
    if name.endswith(_ARRAY_ENDINGS):
        return False
    return bool(_PROGRESS.search(name) or (is_general and _SAVE_FOLDER.search(path)))


def mentions_data(path: str) -> bool:
    """Whether a name has a word such as `samples` or `game`."""
    return _DATA.search(lowercase_name(path)) is not None


def mentions_state(path: str) -> bool:
    """Whether a name has a word for a model or for its progress, such as `weights` or `latest`."""
    name = lowercase_name(path)
    return bool(_MODEL.search(name) or _PROGRESS.search(name))


def is_log(path: str) -> bool:
    """Whether a file is useful while its program still appends to it."""
    return path.endswith(LOG_ENDINGS) or stays_open(path)


def is_log_in_checkpoint(path: str) -> bool:
    """Whether a file of a checkpoint is a log. A table or text may instead be state that must be complete."""
    return is_log(path) and (not path.endswith((*ROW_ENDINGS, ".txt")) or mentions_log(path))


def mentions_log(path: str) -> bool:
    """Whether a path has a word such as `log` or `metrics`."""
    return _LOG.search(path.lower()) is not None


def stays_open(path: str) -> bool:
    """Return whether a file is a log that stays open and is useful before it is complete."""
    return _LOG_NAME.search(path.rpartition("/")[2]) is not None
