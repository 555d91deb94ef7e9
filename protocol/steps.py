"""Reads the training step from a checkpoint's path, groups paths into series, and chooses the newest checkpoint.

Within a series, a higher step means more progress. Steps of different series cannot be compared, because one may
count epochs and another batches. Thinning in a root uses `retention.versions.series.series_of` instead, whose results
every release must agree on.
"""

import operator
import re
from collections.abc import Mapping
from functools import lru_cache

_MASK = "#"  # replaces a value that varies within a series

_NUMBER = r"([0-9]{1,15})(k(?![a-z]))?(?![0-9])"  # `500` or `10k`; a longer number is an id
_WORD = r"(?<![a-z])"
_STEP_WORDS = r"(?:global_?)?step|iter|iteration|it|ba|batch|update"
_BATCHES = re.compile(rf"{_WORD}(?:{_STEP_WORDS})s?[-_=]?{_NUMBER}")
_EPOCHS = re.compile(rf"{_WORD}(?:epoch|ep)s?[-_=]?{_NUMBER}")
# Counters, finest first: Lightning's `epoch=3-step=1200.ckpt` and Composer's `ep3-ba1200.pt` are at step 1200.
_COUNTERS = (
    _BATCHES,
    re.compile(rf"(?<![a-z0-9]){_NUMBER}[-_]?(?:steps|iters)(?![a-z])"),  # Stable-Baselines3: `rl_model_500_steps.zip`
    _EPOCHS,
    re.compile(rf"{_WORD}(?:checkpoint|ckpt)s?[-_=]?{_NUMBER}"),
)
# A number that is no part of a word such as `resnet50`, `fp16` or `7b`.
_BARE_NUMBER = re.compile(rf"(?:(?<![a-z0-9])|{_WORD}(?:model|weights|snapshot|save|net|e)){_NUMBER}(?![a-z])")
# Words before a number that identifies a part of a save, a setting or an independent run.
_IDENTIFIER = re.compile(
    rf"{_WORD}(?:rank|shard|part|process|proc|worker|layer|expert|of|size|seed|fold|split|stage|phase|round|task|trial"
    r"|lr|wd|bs|decay|dropout|temp|alpha|beta|gamma|ema|(?:rng|random)_states?)[-_=]?$"
)
_RUN_NUMBER = re.compile(rf"{_WORD}(?:run|exp|experiment|version|job|attempt)[-_=]?$")
_STAGE = re.compile(rf"{_WORD}(?:stage|phase|round)[-_=]?([0-9]{{1,15}})")
_TRAINING = re.compile(rf"{_WORD}(?:fold|cv|split|seed|trial|task|stage|phase|round)s?[-_=/]?[0-9]+")
_SHARD_COUNT = re.compile(r"-of-[0-9]")

_DATE = re.compile(
    r"(?<![0-9])20[0-9]{2}([-_.]?)(?:0[1-9]|1[0-2])\1(?:0[1-9]|[12][0-9]|3[01])"
    r"(?:[-_t ]?[0-9]{2}(?:[-_:.]?[0-9]{2}){1,2})?(?![0-9])"
)
_DECIMAL = re.compile(r"(?:(?<=[-_=])-)?(?:(?<![0-9])[0-9]+\.[0-9]+(?:e[-+]?[0-9]+)?|(?<![a-z])(?:nan|inf)(?![a-z]))")
_WHOLE_METRIC = re.compile(r"(loss|acc|accuracy|score|reward|elo|ppl|bleu)([-_=]?)-?[0-9]+")
_ENDING = re.compile(r"(?:\.[a-z][a-z0-9]*)*$")  # `.weights.h5`, `.pth.tar`
_EXTENSION = re.compile(r"\.[a-z][a-z0-9]*(?:\.tar)?$")  # of `epoch.2.opt.pt`, only `.pt`
_DUPLICATE = re.compile(r"-v[0-9]+(?=\.ckpt$)")  # Lightning appends this if the name is taken
_PADDED = re.compile(r"0[0-9]{3,14}")  # LeRobot: `checkpoints/005000/pretrained_model`
# The id of a run in W&B or MLflow. Unlike `resnet50`, it has a digit before a letter.
_RUN_ID = re.compile(r"(?=.*[0-9][a-z])(?:[0-9a-z]{8}|[0-9a-f]{32})")
_DIGITS = re.compile(r"[0-9]+")

_LATEST = re.compile(r"last|latest")
_ACCESSORY = re.compile(r"(?<![a-z])(?:optim|optimizer|scheduler|scaler|rng|replay|vecnormalize)(?![a-z])")
_SETTING = re.compile(r"(?<![a-z])(?:args|arguments|config|hparams|options|opts|vocab|tokenizer)(?![a-z])")
_COMBINED = re.compile(r"[-_](?:and|with)[-_]")  # `model_and_optim`
_MODEL = re.compile(r"model|weights|checkpoint|ckpt|last")
_TRAINER_ENDINGS = (".ckpt", ".pt", ".pth", ".tar", ".keras", ".safetensors")
# Megatron Bridge copies each save's counters to this file beside `iter_0000100`, and reads only the step from it
# (megatron/bridge/training/checkpointing.py, save_checkpoint and _resolve_checkpoint_iteration).
BRIDGE_TRACKER = "latest_train_state.pt"

_LETTERS = re.compile(r"[a-z]+")
# These words say only that a file is a checkpoint, or what its number counts.
_GENERIC_WORD = re.compile(
    rf"(?:{_STEP_WORDS}|global|epoch|ep|e|model|weight|checkpoint|ckpt|save|snapshot)s?|la(te)?st"
)


def lowercase_name(path: str) -> str:
    """Return the last component of a path, in lower case."""
    return path.rpartition("/")[2].lower()


def step_of(path: str) -> int | None:
    """Return the step in a checkpoint's name, or else in the name of a directory above it, such as `step_5/actor`."""
    *parents, name = path.split("/")
    step = _parse(name)[0]
    if step is not None:
        return step
    for parent in reversed(parents):
        counter = _counter_in(parent.lower())
        if counter is not None:
            return _value(counter)
        if _PADDED.fullmatch(parent):
            return int(parent)
    return None


def are_one_series(path: str, other: str) -> bool:
    """Whether two paths differ only in what changes from one save to the next."""
    return series_key(path) == series_key(other)


@lru_cache(maxsize=4096)
def series_key(path: str) -> str:
    """Return what the paths of one series have in common.

    The key ignores steps, metrics and dates, and the numbers of directories such as `version_3`, which a trainer
    creates at each start. It keeps the numbers of independent runs, such as `seed_1` or `stage2`.
    """
    *parents, name = path.split("/")
    return "/".join([*map(_parent_key, parents), _parse(name)[1]])


def is_behind(path: str, other: str) -> bool:
    """Whether a checkpoint has less progress than another one of its series.

    If two counters disagree, neither is behind. A trainer may count its batches from zero in each epoch, or its epochs
    from zero in each attempt, so `epoch1_batch100.pt` may precede or follow `epoch0_batch900.pt`.
    """
    ours, theirs = counts_in(path), counts_in(other)
    is_comparable = len(ours) == len(theirs) and are_one_series(path, other)
    return is_comparable and ours != theirs and all(map(operator.le, ours, theirs, strict=True))


def has_advanced(path: str, save_path: str) -> bool:
    """Whether a later attempt's plain checkpoint replaces a save, provided that it is no copy of that save."""
    return are_one_series(path, save_path) and not is_behind(path, save_path)


def is_same_step(path: str, other: str) -> bool:
    """Whether two checkpoints have the same step, and the same epoch if both names state one."""
    ours, theirs = counts_in(path), counts_in(other)
    return bool(ours) and (ours == theirs if len(ours) == len(theirs) else ours[:1] == theirs[:1])


def counts_epochs(path: str) -> bool:
    """Whether a path says that one of its numbers is an epoch."""
    return _EPOCHS.search(path.lower()) is not None


def stages_in(path: str) -> tuple[int, ...]:
    """Return the numbers of the stages, phases and rounds in a path."""
    return tuple(map(int, _STAGE.findall(path.lower())))


def trainings_in(path: str) -> list[str]:
    """Return the parts of a path that name one of several independent trainings, such as `fold_2` or `stage1`."""
    return _TRAINING.findall(path.lower())


def role_of(path: str) -> frozenset[str]:
    """Return the words that tell a checkpoint from the other files of its save, such as `critic`, if it has any."""
    stem = _EXTENSION.sub("", series_key(path))
    words = {word for word in _LETTERS.findall(stem) if not _GENERIC_WORD.fullmatch(word)}
    if path.endswith(".weights.h5"):  # Keras can load the weights from a `.keras` file too, but no model from this one
        words.add("weights")
    return frozenset(words)


def is_setting(path: str) -> bool:
    """Whether a file in a checkpoint's format is named like a run's settings, such as `args.pt`."""
    name = lowercase_name(path)
    return bool(_SETTING.search(name)) and not _MODEL.search(name) and step_of(path) is None


def folder_of(path: str) -> str:
    """Return the directory in which a checkpoint's series is saved: the one above the name with the step."""
    folder, slash, name = path.rpartition("/")
    while slash and _parse(name)[0] is None:
        folder, slash, name = folder.rpartition("/")
    return folder


def newest_of(saved_ns: Mapping[str, int], depths: Mapping[str, int] | None = None) -> str | None:
    """Return the checkpoint that a run continues from, given the save time of each whole one.

    Between series whose names are equally suitable, the depth decides (`runs.depths`), and then the time. The
    result may be any file of the newest save; `node.run.checkpoint.choice` chooses the one that a command gets.
    """
    depths = depths or {}

    def rank(path: str) -> tuple[tuple[bool, ...], int, int, int]:
        return suitability_of(path), depths.get(path, 0), saved_ns[path], step_of(path) or 0

    return max(heads_of(saved_ns, depths).values(), key=rank, default=None)


def heads_of(saved_ns: Mapping[str, int], depths: Mapping[str, int]) -> dict[str, str]:
    """Return the newest checkpoint of each series, which has its greatest depth.

    Within a depth the step decides, because a copy has a new modification time. The time decides only if neither
    checkpoint is behind the other.
    """
    heads: dict[str, str] = {}
    for path in sorted(saved_ns, key=lambda path: (depths.get(path, 0), saved_ns[path], counts_in(path), path)):
        series = series_key(path)
        head = heads.get(series, path)
        if not is_behind(path, head) or depths.get(path, 0) > depths.get(head, 0):
            heads[series] = path
    return heads


def is_called_latest(path: str) -> bool:
    """Whether a file's name says that it is the newest save, as `last.ckpt` does."""
    return _LATEST.search(lowercase_name(path)) is not None


def suitability_of(path: str) -> tuple[bool, ...]:
    """Rank a name by how likely a run can continue from it. Each condition outweighs the later ones."""
    name = lowercase_name(path)
    names_a_model = bool(_MODEL.search(name))
    is_accessory = bool(_ACCESSORY.search(name)) and not _COMBINED.search(name)
    is_general_format = _ENDING.sub("", name) != name and not name.endswith(_TRAINER_ENDINGS)
    return (
        not is_setting(path) and name != BRIDGE_TRACKER,
        not is_accessory,  # `optimizer.pt` is saved after the model that it belongs to
        "best" not in name,
        names_a_model or not is_general_format,  # `state.pkl` beside `ckpt.pt` is the smaller part
        step_of(path) is not None or is_called_latest(name),  # the others may be exported models
        not name.endswith(".safetensors"),  # it has only weights
    )


@lru_cache(maxsize=4096)
def counts_in(path: str) -> tuple[int, ...]:
    """Return the step of a checkpoint, and the other counts of epochs and batches in its path."""
    step = step_of(path)
    if step is None:
        return ()
    names = [_without_metrics(_DATE.sub(_MASK, name)) for name in path.lower().split("/")]
    return step, *(
        _value(found) for counter in (_BATCHES, _EPOCHS) for name in names for found in counter.finditer(name)
    )


@lru_cache(maxsize=4096)  # each snapshot ranks all checkpoints of its directory again
def _parse(name: str) -> tuple[int | None, str]:
    """Return the step in a file or directory name, and the name without the values that vary within a series."""
    name = _DUPLICATE.sub("", name.lower())
    stem = _ENDING.sub("", name)
    ending = name[len(stem) :]
    stem = _without_metrics(_DATE.sub(_MASK, stem))
    found = _counter_in(stem) or _last_bare_number(stem)
    if found is None:
        return None, stem + ending
    stem = stem[: found.start(1)] + _MASK + stem[found.end(found.lastindex or 1) :]
    for counter in _COUNTERS:
        stem = counter.sub(lambda other: _DIGITS.sub(_MASK, other[0]), stem)
    return _value(found), stem + ending


def _without_metrics(stem: str) -> str:
    stem = _DECIMAL.sub(_mask_unless_identifier, stem)
    return _WHOLE_METRIC.sub(rf"\1\2{_MASK}", stem)


def _counter_in(stem: str) -> re.Match[str] | None:
    for counter in _COUNTERS:
        if found := list(counter.finditer(stem)):
            return found[-1]
    return None


def _last_bare_number(stem: str) -> re.Match[str] | None:
    settings = [decimal.span() for decimal in _DECIMAL.finditer(stem)]
    for found in reversed(list(_BARE_NUMBER.finditer(stem))):
        start = found.start(1)
        is_setting = any(first <= start < end for first, end in settings)
        is_label = _IDENTIFIER.search(stem, 0, start) or _RUN_NUMBER.search(stem, 0, start)
        if not (is_setting or is_label or _SHARD_COUNT.match(stem, found.end())):
            return found
    return None


def _value(found: re.Match[str]) -> int:
    return int(found[1]) * (1000 if found[2] else 1)


def _parent_key(name: str) -> str:
    if _RUN_ID.fullmatch(name):
        return _MASK
    return re.sub(r"[0-9]+(?:\.[0-9]+)?(?:e-[0-9]+)?", _mask_unless_identifier, name.lower())


def _mask_unless_identifier(found: re.Match[str]) -> str:
    return found[0] if _IDENTIFIER.search(found.string, 0, found.start()) else _MASK
