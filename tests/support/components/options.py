"""Lets a test state flat options for code that takes them grouped in dataclasses."""

from dataclasses import fields
from typing import Any


def take(group: type, options: dict[str, Any]) -> Any:
    """Remove the options that are fields of a dataclass, and return an instance with them."""
    return group(**{field.name: options.pop(field.name) for field in fields(group) if field.name in options})
