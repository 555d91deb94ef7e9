"""Converts values between two versions of the core, by class and field name.

Fields that the target lacks are dropped, and fields that the source lacks get their defaults. Messages are encoded by
one version and decoded by the other, as between real nodes.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from importlib import import_module
from types import NoneType
from typing import Any, get_args

from protocol.errors import Reason

PLAIN = (Reason, int, str, bytes, float, bool, NoneType)
HOMES = ("values", "fleet", "messages", "effects", "events")  # modules to search for a class that has moved
ASKED_AGAIN = ("Record", "Holding", "Member", "Place", "Fleet")  # immutable and frequent, so they are cached
RENAMED = {
    "PrivateCopy": "Kept",
    "ChunkRange": "Stripe",
    "ClaimFiles": "Share",
    "Belief": "Entry",
    "OfferItem": "Parcel",
}  # current class names and their released names
OTHER_NAMES = RENAMED | {old: new for new, old in RENAMED.items()}
KEPT_MAX = 50_000  # cached conversions: about 20 MB

Converter = Callable[[Any], Any]


class UnknownClassError(LookupError):
    """The other version has no such class."""


def _codec(core: str) -> Any:
    """Return the codec module, which has another path in the released core."""
    try:
        return import_module(f"{core}.wire.codec")
    except ModuleNotFoundError:
        return import_module(f"{core}.wire")


class ValueMapper:
    """Converts values from the package `here` to the package `there`."""

    def __init__(self, here: str, there: str) -> None:
        self.here, self.there = here, there
        self._encode = _codec(here).encode
        self._decode = _codec(there).decode
        self._messages = frozenset(get_args(import_module(f"{here}.messages").Message))
        self._converters: dict[type, Converter] = {
            **dict.fromkeys(PLAIN, _as_it_is),
            tuple: lambda value: tuple([self(item) for item in value]),
            list: lambda value: [self(item) for item in value],
            dict: lambda value: {self(key): self(item) for key, item in value.items()},
        }
        self._kept: dict[int, tuple[object, object]] = {}  # by id; the value is kept so that its id is not reused

    def __call__(self, value: Any) -> Any:
        """Convert a value. Raises `UnknownClassError`."""
        kind = type(value)
        convert = self._converters.get(kind)
        if convert is None:
            convert = self._converters[kind] = self._converter_for(kind)
        return convert(value)

    def _converter_for(self, kind: type) -> Converter:
        if kind in self._messages:
            return lambda message: self._decode(self._encode(message))
        if kind.__module__.partition(".")[0] != self.here:
            return _as_it_is  # such as a sketch or a random generator
        target = self._counterpart(kind)
        if issubclass(kind, enum.Enum):
            return {member: target[member.name] for member in kind}.__getitem__  # type: ignore[index]
        convert = self._by_fields(_fields(kind), target)
        return self._keeping(convert) if kind.__name__ in ASKED_AGAIN else convert

    def _counterpart(self, kind: type) -> type:
        names = (kind.__name__, OTHER_NAMES.get(kind.__name__, ""))
        for module in (kind.__module__.partition(".")[2], *HOMES):
            try:
                home = vars(import_module(f"{self.there}.{module}"))
            except ModuleNotFoundError:
                continue
            for name in names:
                if isinstance(found := home.get(name), type):
                    return found
        raise UnknownClassError(f"{self.there} has no {kind.__name__}")

    def _by_fields(self, names: list[str], target: type) -> Converter:
        known = _fields(target)
        shared = [name for name in names if name in known]
        return lambda value: target(**{name: self(getattr(value, name)) for name in shared})

    def _keeping(self, convert: Converter) -> Converter:
        def kept(value: Any) -> Any:
            known = self._kept.get(id(value))
            if known is None:
                if len(self._kept) >= KEPT_MAX:
                    self._kept.clear()
                known = self._kept[id(value)] = (value, convert(value))
            return known[1]

        return kept


def _as_it_is(value: Any) -> Any:
    return value


def _fields(kind: type) -> list[str]:
    if is_dataclass(kind):
        return [field.name for field in fields(kind) if field.init]
    return list(kind._fields)  # type: ignore[attr-defined]  # a named tuple
