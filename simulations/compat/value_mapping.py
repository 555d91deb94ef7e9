"""Values of one version of the core as those of another: by the names of their classes and of their fields.

A field that the other side does not know is left out, one that this side does not know has its default there. What
nodes say to each other crosses as it does between machines: encoded by the one version and decoded by the other.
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
HOMES = ("values", "fleet", "messages", "effects", "events")  # where a class is looked for that has moved
ASKED_AGAIN = ("Record", "Holding", "Member", "Place", "Fleet")  # rows are looked up all the time, and never change
RENAMED = {
    "PrivateCopy": "Kept",
    "ChunkRange": "Stripe",
    "ClaimFiles": "Share",
    "Belief": "Entry",
    "OfferItem": "Parcel",
}  # today's names, and those in the released core
OTHER_NAMES = RENAMED | {old: new for new, old in RENAMED.items()}
KEPT_MAX = 50_000  # of them; about 20 MB

Way = Callable[[Any], Any]


class Unknown(LookupError):
    """The other version has no such class."""


def _codec(core: str) -> Any:
    """What encodes messages: a module of a package today, and one beside the others in the released core."""
    try:
        return import_module(f"{core}.wire.codec")
    except ModuleNotFoundError:
        return import_module(f"{core}.wire")


class Crossing:
    """From the core that is the package `here` to the one that is `there`."""

    def __init__(self, here: str, there: str) -> None:
        self.here, self.there = here, there
        self._encode = _codec(here).encode
        self._decode = _codec(there).decode
        self._messages = frozenset(get_args(import_module(f"{here}.messages").Message))
        self._ways: dict[type, Way] = {
            **dict.fromkeys(PLAIN, _as_it_is),
            tuple: lambda value: tuple([self(item) for item in value]),
            list: lambda value: [self(item) for item in value],
            dict: lambda value: {self(key): self(item) for key, item in value.items()},
        }
        self._kept: dict[int, tuple[object, object]] = {}  # by identity; kept, so that no other value takes it

    def __call__(self, value: Any) -> Any:
        """The value over there. Raises `Unknown`."""
        kind = type(value)
        way = self._ways.get(kind)
        if way is None:
            way = self._ways[kind] = self._way_of(kind)
        return way(value)

    def _way_of(self, kind: type) -> Way:
        if kind in self._messages:
            return lambda message: self._decode(self._encode(message))
        if kind.__module__.partition(".")[0] != self.here:
            return _as_it_is  # a catalogue's sketch, a source of chance
        target = self._counterpart(kind)
        if issubclass(kind, enum.Enum):
            return {member: target[member.name] for member in kind}.__getitem__  # type: ignore[index]
        way = self._by_fields(_fields(kind), target)
        return self._keeping(way) if kind.__name__ in ASKED_AGAIN else way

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
        raise Unknown(f"{self.there} has no {kind.__name__}")

    def _by_fields(self, names: list[str], target: type) -> Way:
        known = _fields(target)
        shared = [name for name in names if name in known]
        return lambda value: target(**{name: self(getattr(value, name)) for name in shared})

    def _keeping(self, way: Way) -> Way:
        def kept(value: Any) -> Any:
            known = self._kept.get(id(value))
            if known is None:
                if len(self._kept) >= KEPT_MAX:
                    self._kept.clear()
                known = self._kept[id(value)] = (value, way(value))
            return known[1]

        return kept


def _as_it_is(value: Any) -> Any:
    return value


def _fields(kind: type) -> list[str]:
    """What its constructor takes."""
    if is_dataclass(kind):
        return [field.name for field in fields(kind) if field.init]
    return list(kind._fields)  # type: ignore[attr-defined]  # a named tuple
