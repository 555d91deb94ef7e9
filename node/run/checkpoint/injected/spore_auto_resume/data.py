"""Computes the digest of a dataset from what it holds and refers to, without running any of its code.

Reading an item could consume a stream or random numbers, or open a file that the loader's workers would then share.
Small datasets are hashed in full, and large ones by their sizes and evenly spaced samples.
"""

from __future__ import annotations

import inspect
import math
import os
import re
from collections import Counter, UserDict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from importlib import import_module
from pathlib import Path, PurePath
from types import CodeType, FunctionType, MethodType
from typing import Any

from . import floats, sketches
from .attempt import run_directories
from .identity import digest, is_incidental, is_limit, portable
from .sources import is_users

# Together these limits keep a digest within a few seconds. Beyond half of VALUES_MAX, all samples are small.
VALUES_MAX = 1_000_000
LARGE_PARTS_MAX = 3  # at each depth that do not count, so that the labels or indices after them are hashed too
ITEMS_MAX = 20_000  # of one list or table
ITEMS_MIN = 16
BYTES_MAX = 16 << 20  # of one array, table or file
BYTES_PER_VALUE = 512  # take as long as one value
BLOCK_BYTES = 1 << 16
PATHS_MAX = 256  # each may take a round trip on a network file system
DEPTH_MAX = 24
COLUMNS_MAX = 128  # a tuple or a dictionary with more parts has rows

# The objects of these packages are tools, whose state changes while they are used.
_TOOLS = re.compile(
    r"torch\.nn|transformers\.(?!data\.datasets)|(pytorch_)?lightning.*\.(core|trainer)\.|accelerate|logging|threading"
    r"|multiprocessing|random|tqdm|fsspec|boto|optuna|datasets\.(info|download)|_?io$|enum"
)
_FILE_NAME = re.compile(r"[^\n\0]{0,1000}(/[^\s\0]*|\.\w{1,11})|[\w-]{2,40}")


def digest_of(data: object) -> str:
    """Return a digest that is the same for the same data in every process, and note the sketch of its floats."""
    walk = _Digest()
    walk.add(data, 0)
    result = walk.hash.hexdigest()[:16]
    with suppress(Exception):  # without a sketch, the hash decides
        floats.noted[f"#{digest(result)}"] = walk.sketch.of_data()  # as a label describes a string
    return result


@dataclass
class _Floats:
    """A part of an array or a list that has floats."""

    encoded: bytes
    values: Any
    others: bytes = b""  # the integers between them


class _Digest:
    """One walk through the objects of a dataset."""

    def __init__(self) -> None:
        self.hash = sha256()
        self.sketch = sketches.Sketch(sketches.DATA_SUMS)
        self._values = 0
        self._large_parts: Counter[int] = Counter()  # by depth
        self._is_split = False  # by position, so the order of files decides which of them are used
        self._paths: set[str] = set()
        self._ancestors: set[int] = set()

    def add(self, value: Any, depth: int, column: tuple[int, ...] = ()) -> None:
        """Hash a value and its parts."""
        self._values += 1
        if isinstance(value, float):
            self._update(f"{value},".encode(), b"float,")
            self.sketch.add(column, [value])
        elif value is None or isinstance(value, (int, range)):
            self._update(f"{value},".encode())
        elif isinstance(value, _Floats):
            self._update(self._sampled(value.encoded), b"floats %b," % value.others)
            self.sketch.add(column, value.values)
        elif isinstance(value, bytes):
            self._update(self._sampled(value))
        elif depth < DEPTH_MAX and self._values < VALUES_MAX and id(value) not in self._ancestors:
            before = self._values
            self._ancestors.add(id(value))
            parts = self._parts(value)
            has_columns = isinstance(value, (tuple, dict, UserDict)) and len(parts) <= COLUMNS_MAX
            for position, part in enumerate(parts):
                self.add(part, depth + 1, (*column, position) if has_columns else column)
            self._ancestors.remove(id(value))
            if self._values - before > VALUES_MAX // 4 and self._large_parts[depth] < LARGE_PARTS_MAX:
                self._large_parts[depth] += 1
                self._values = before

    def _update(self, encoded: bytes, without_floats: bytes = b"") -> None:
        self.hash.update(encoded)
        self.sketch.exact.update(without_floats or encoded)

    def _sampled(self, value: bytes) -> bytes:
        sample = value[:: len(value) // BYTES_MAX + 1]
        self._values += len(sample) // BYTES_PER_VALUE
        return b"%d:%b" % (len(value), sample)

    def _positions(self, length: int, wanted: int = ITEMS_MAX) -> range:
        count = max(wanted, ITEMS_MIN) if self._values < VALUES_MAX // 2 else ITEMS_MIN
        return range(0, length, length // count | 1)

    def _parts(self, value: Any) -> Sequence[object]:
        if isinstance(value, (str, PurePath)):
            return self._text_parts(str(value))
        if type(value) in (set, frozenset):
            return [sorted(each for each in value if isinstance(each, str)), len(value)]
        if isinstance(value, (list, tuple)):
            return self._list_parts(value)
        if isinstance(value, (dict, UserDict)):
            return self._dict_parts(value.data if isinstance(value, UserDict) else value)
        if isinstance(value, (FunctionType, MethodType, partial)):
            return _references(value)
        return self._object_parts(value)

    def _dict_parts(self, mapping: dict[Any, Any]) -> Sequence[object]:
        items = dict(dict.items(mapping))  # a subclass may load an item when it is read
        if hasattr(mapping, "__dict__"):  # such as Lightning's `hparams`
            items = _relevant(items)
        keys = sorted(items, key=repr)
        parts: list[object] = [len(keys)]
        for key in keys[:: self._positions(len(keys)).step]:
            parts += [ascii(key).encode() if str(key).isidentifier() else key, items[key]]  # a field is not a file
        return parts

    def _list_parts(self, items: Sequence[Any]) -> Sequence[object]:
        kind: Any = list if isinstance(items, list) else tuple  # and not a subclass, whose code must not run
        length = kind.__len__(items)
        chosen = [kind.__getitem__(items, position) for position in self._positions(length)]
        types = set(map(type, chosen))
        if types <= {int, float}:
            self._values += len(chosen) // ITEMS_MIN
            encoded = repr(chosen).encode()
            if float not in types:
                return [length, encoded]
            integers = [each for each in enumerate(chosen) if type(each[1]) is int] if int in types else []
            values = [each for each in chosen if type(each) is float]
            return [length, _Floats(encoded, values, repr(integers).encode())]
        are_files = (isinstance(each, (str, PurePath)) and os.path.splitext(each)[1][1:].isalnum() for each in chosen)
        if not self._is_split and all(are_files):
            names = sorted(map(str, kind.__iter__(items)))  # each disk lists a directory in another order
            chosen = [names[position] for position in self._positions(length)]
        return [length, *chosen]

    def _text_parts(self, text: str) -> Sequence[object]:
        """Return the content of the file or directory that a string names, or else the string."""
        if len(self._paths) < PATHS_MAX and text not in self._paths and _FILE_NAME.fullmatch(text):
            self._paths.add(text)
            with suppress(OSError, ValueError):
                if os.path.isfile(text) and not text.endswith((".log", ".lock", ".pyc")):
                    return self._file_parts(text)
                if _is_data_directory(Path(text).resolve()):
                    names = {name for name in os.listdir(text) if not name.startswith((".", "_"))}
                    sources = [name for name in names if not name.endswith(".cache")]
                    names -= {f"{stem}.cache" for name in sources for stem in (name, os.path.splitext(name)[0])}
                    return [[Path(text, name) for name in sorted(names)]]
        return [ascii(portable(text) if text.startswith("/") else text).encode()]

    def _file_parts(self, path: str) -> Sequence[object]:
        size = os.path.getsize(path)
        blocks = self._positions(size // BLOCK_BYTES + 1, BYTES_MAX // BLOCK_BYTES)
        with open(path, "rb") as file:
            return [size, *(os.pread(file.fileno(), BLOCK_BYTES, block * BLOCK_BYTES) for block in blocks)]

    def _array_parts(self, array: Any) -> Sequence[object]:
        """Sample a NumPy array or a tensor in blocks, because it may be a mapped file."""
        size = math.prod(array.shape)
        width = BLOCK_BYTES // 8
        parts: list[object] = [tuple(array.shape)]
        for position in self._positions(size // width + 1, BYTES_MAX // BLOCK_BYTES):
            start = position * width
            end = min(start + width, size)
            block = _tensor_block(array.detach(), start, end) if hasattr(array, "detach") else array.flat[start:end]
            if len(block) and re.match(r"(torch\.)?(b?float|complex)", str(array.dtype)):
                parts.append(_Floats(block.tobytes(), block.__array__().ravel().view(block.real.dtype)))
            else:
                parts.append(block.tolist() if block.dtype.hasobject else block.tobytes())
        return parts

    def _table_parts(self, dataset: Any) -> Sequence[object]:
        """Read stored rows as `Dataset._getitem` in datasets/arrow_dataset.py does, but without its transform.

        The library's own fingerprint depends on the files' times, and is random after some transforms.
        """
        row_bytes = dataset.data.nbytes // max(1, len(dataset.data)) + 1
        wanted = min(ITEMS_MAX, BYTES_MAX >> row_bytes.bit_length())
        rows = self._positions(len(dataset), wanted)
        table = import_module("datasets.formatting").query_table(dataset.data, rows, dataset._indices)
        return [len(dataset), table.to_pydict(), dataset._format_kwargs]

    def _object_parts(self, value: Any) -> Sequence[object]:
        classes = type(value).__mro__
        names = {f"{each.__module__.partition('.')[0]}.{each.__name__}" for each in classes}
        self._is_split |= "torch.Subset" in names
        if "torch.Tensor" in names and "sparse" in str(value.layout):
            return [value.to_sparse_coo().coalesce().values()]
        if names & {"torch.Tensor", "numpy.ndarray", "numpy.generic"}:
            return self._array_parts(value)
        if "datasets.Dataset" in names:
            return self._table_parts(value)
        if "pandas.NDFrame" in names:
            return [value.shape, value.iloc[self._positions(len(value))].to_numpy()]
        if "pyarrow.Table" in names:
            return [len(value), value.slice(0, ITEMS_MIN).to_pydict()]
        if "torch.DataLoader" in names:
            return [value.dataset, getattr(value.sampler, "indices", None)]  # a fold may be a sampler
        if names & {"builtins.type", "builtins.module"} or any(_TOOLS.match(each.__module__) for each in classes):
            return []
        attributes = {}
        with suppress(AttributeError):
            attributes.update(object.__getattribute__(value, "__dict__"))
        for each in classes:
            attributes.update({name: getattr(value, name, None) for name in vars(each).get("__slots__", ())})
        readers = [getattr(type(value), name, None) for name in ("__getitem__", "__iter__")]
        return [_relevant(attributes), *filter(inspect.isfunction, readers)]


def _tensor_block(tensor: Any, start: int, end: int) -> Any:
    """Copy some values. `reshape` would copy a whole view, and `numpy` would forbid the script to resize the tensor."""
    torch = import_module("torch")
    if tensor.is_contiguous():
        block = tensor.view(-1)[start:end]
    else:
        block = tensor.take(torch.arange(start, end, device=tensor.device))
    return block.real.to("cpu", torch.float64, copy=True).numpy()


def _is_data_directory(path: Path) -> bool:
    """Whether a path is a directory that has neither the project nor its results, which change with each attempt."""
    outputs = run_directories()
    has_more = any(each.is_relative_to(path) for each in (Path.cwd(), Path("/tmp"), *outputs))  # noqa: S108
    return path.is_dir() and not has_more and not any(map(path.is_relative_to, outputs))


def _relevant(attributes: Any) -> dict[str, object]:
    """Drop the attributes that say how the data is loaded, and those that change while it is read."""
    relevant = {}
    for name, value in attributes.items():
        is_setting = value is None or isinstance(value, (int, float, str, PurePath))
        is_state = re.search(r"batch_size|^_epoch$|^__", str(name))
        if not (is_state or (is_setting and (is_incidental(str(name)) or is_limit(name, value)))):
            relevant[name] = value
    return relevant


def _references(function: Any) -> list[object]:
    """Return what a function reads: the attributes of its object and, in the user's code, variables and file names."""
    if isinstance(function, partial):
        return [function.func, function.args, _relevant(function.keywords)]
    owner = getattr(function, "__self__", None)
    function = inspect.unwrap(getattr(function, "__func__", function))
    if not inspect.isfunction(function):
        return []
    codes = [function.__code__]
    for code in codes:
        codes.extend(each for each in code.co_consts if isinstance(each, CodeType))
    names = {name for code in codes for name in code.co_names}
    attributes = {name: _attribute(owner, name) for name in names - {function.__name__}}
    parts: list[object] = [_relevant({name: value for name, value in attributes.items() if value is not None})]
    if is_users(function.__code__.co_filename):
        variables = {name: function.__globals__[name] for name in names & function.__globals__.keys()}
        with suppress(ValueError):  # a variable has no value yet
            variables.update(inspect.getclosurevars(function).nonlocals)
        texts = [each for code in codes for each in code.co_consts if isinstance(each, str)]
        parts += [_relevant(variables), list(filter(os.path.exists, texts))]
    return parts


def _attribute(owner: object, name: str) -> object:
    """Return an attribute without running a property, for which the attribute with an underscore stands."""
    value = inspect.getattr_static(owner, name, None)
    if isinstance(value, property):
        return inspect.getattr_static(owner, f"_{name}", None)
    return MethodType(value, owner) if inspect.isfunction(value) else value
