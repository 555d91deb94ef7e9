"""Sets or deletes one setting in the text of a hosts file, and keeps its comments and layout.

PyYAML cannot write comments, and ruamel.yaml deletes the comments that follow a deleted setting. So this module
replaces the span between the marks of the composed nodes. Every result is parsed again and compared with the intended
tree, so an unusual layout causes an error and never a wrong file.
"""

import json
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import deepcopy
from typing import Any

import yaml

from node.config import NULL_TAG, composed, tree_of
from node.config.errors import shown
from node.config.schema import FileSettings
from node.config.template import SPECIAL_WORDS
from protocol.errors import Code, SporeError

Keys = Sequence[str]
Entry = tuple[yaml.Node, yaml.Node]
_KEY = re.compile(r'"([^"]+)"|([^."]+)')
_ABSENT = object()


class EditError(SporeError, ValueError):
    """A setting cannot be changed as requested."""

    code = Code.INVALID_CONFIG


def keys_of(text: str, dotted: str) -> tuple[str, ...]:
    """Split a key such as `hosts.gpu-1.role`. `sync_routing.` may be omitted. Raises EditError, ConfigError.

    A name that contains dots is recognized if the file has it, and must be in double quotes otherwise.
    """
    if not re.fullmatch(rf"(?:{_KEY.pattern})(?:\.(?:{_KEY.pattern}))*", dotted):
        raise EditError(f"{shown(dotted)} is not a key; write it like sync_routing.min_copies or hosts.gpu-1.role")
    words = [quoted or plain for quoted, plain in _KEY.findall(dotted)]
    if words[0] not in FileSettings.model_fields:
        words.insert(0, "sync_routing")
    keys: list[str] = []
    section: Any = tree_of(text)
    while words:
        known = section if isinstance(section, dict) else {}
        count = next((count for count in range(len(words), 1, -1) if ".".join(words[:count]) in known), 1)
        keys.append(".".join(words[:count]))
        section, words = known.get(keys[-1]), words[count:]
    return tuple(keys)


def value_at(text: str, keys: Keys, quoted: bool = True) -> str | None:
    """Return a setting's value in a form that `with_value` accepts, or None if it is not set. Raises ConfigError.

    Unless `quoted`, a single value is returned as it is, for people and scripts.
    """
    value: Any = tree_of(text)
    for key in keys:
        if not isinstance(value, dict) or key not in value:
            return None
        value = value[key]
    return value if isinstance(value, str) and not quoted else _flow(value)


def with_value(text: str, keys: Keys, value: str) -> str:
    """Return the text with a setting set to `value`, which is YAML. Raises EditError, ConfigError."""
    parsed = _parse_value(value)
    wanted = _changed(tree_of(text), keys, parsed)
    with suppress(ValueError):  # a JSON file stays JSON, for the programs that generate and read it
        return _as_json(_changed(json.loads(text), keys, _typed(parsed)))
    spellings = (value.strip(), _flow(parsed))
    return _verified((_inserted(text, keys, spelling) for spelling in spellings if "\n" not in spelling), wanted, keys)


def without_value(text: str, keys: Keys) -> str:
    """Return the text without a setting. Raises EditError, ConfigError."""
    if value_at(text, keys) is None:
        raise EditError(f"{'.'.join(keys)} is not set; `spore config show` prints the hosts file")
    with suppress(ValueError):
        return _as_json(_changed(json.loads(text), keys, _ABSENT))
    return _verified([_deleted(text, keys)], _changed(tree_of(text), keys, _ABSENT), keys)


def _parse_value(value: str) -> object:
    """Parse a value to dicts, lists and strings. Text that is no YAML value by itself, such as `*.pt`, is a string."""
    with suppress(SporeError):
        parsed = tree_of(f"value: {value}")
        if list(parsed) == ["value"] and (parsed["value"] is not None or value.strip() in ("", "null", "~")):
            return parsed["value"]
    if value.lstrip().startswith(("{", "[")) and not re.match(r"\s*\[[0-9A-Fa-f:.]+\]:\d+\s*$", value):
        raise EditError(f"{shown(value)} is not valid YAML; write a list as [a, b] and a section as {{key: value}}")
    return value


def _changed(tree: Any, keys: Keys, value: object) -> Any:
    changed = section = deepcopy(tree)
    for at, key in enumerate(keys[:-1]):
        if section.get(key) is None:
            section[key] = {}
        if not isinstance(section := section[key], dict):
            raise EditError(f"{'.'.join(keys[: at + 1])} is not a section; set it as a whole")
    if value is _ABSENT:
        del section[keys[-1]]
    else:
        section[keys[-1]] = value
    return changed


def _verified(candidates: Iterable[str], wanted: object, keys: Keys) -> str:
    for candidate in candidates:
        with suppress(SporeError):
            if _comparable(tree_of(candidate)) == _comparable(wanted):
                return candidate
    raise EditError(f"{'.'.join(keys)} cannot be changed in this file's layout; use `spore config edit`")


def _comparable(tree: object) -> object:
    """Treat an empty section like one without a value, which is what deleting its last line leaves."""
    return ({key: _comparable(value) for key, value in tree.items()} or None) if isinstance(tree, dict) else tree


def _typed(value: object) -> object:
    if isinstance(value, dict):
        return {key: _typed(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_typed(each) for each in value]
    return json.loads(value) if isinstance(value, str) and re.fullmatch(r"true|false|0|[1-9][0-9]*", value) else value


def _as_json(tree: object) -> str:
    return json.dumps(tree, indent=2, ensure_ascii=False) + "\n"


def _flow(value: object) -> str:
    """Format a value as YAML on one line."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_word(key)}: {_flow(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_flow, value))}]"
    if value is None:
        return "null"
    return value if isinstance(value, str) and re.fullmatch(r"true|false|[1-9][0-9]*", value) else _word(str(value))


def _word(text: str) -> str:
    plain = re.fullmatch(r"[a-z][a-z0-9_-]*", text) and text not in SPECIAL_WORDS
    return text if plain else json.dumps(text, ensure_ascii=not text.isprintable())


def _descend(text: str, keys: Keys) -> tuple[yaml.MappingNode, Entry | None, Keys]:
    """Return the deepest section on the path, its entry for the next key if it has one, and the keys from there on."""
    section = composed(text)
    while True:
        entry = next((entry for entry in section.value if entry[0].value == keys[0]), None)
        if entry is None or len(keys) == 1 or not isinstance(entry[1], yaml.MappingNode):
            return section, entry, keys
        section, keys = entry[1], keys[1:]


def _inserted(text: str, keys: Keys, value: str) -> str:
    section, entry, keys = _descend(text, keys)
    nested = value  # the sections below the next key, on one line
    for key in reversed(keys[1:]):
        nested = f"{{{_word(key)}: {nested}}}"
    if entry is not None and (len(keys) == 1 or section.flow_style or entry[1].value):
        return f"{text[: entry[0].end_mark.index]}: {nested}{text[_end(text, entry) :]}"
    if section.flow_style:
        at = _end(text, section.value[-1]) if section.value else section.start_mark.index + 1
        return f"{text[:at]}{', ' * bool(section.value)}{_word(keys[0])}: {nested}{text[at:]}"
    column = section.value[0][0].start_mark.column
    if entry is None:
        at = _after_comments(text, _end(text, section.value[-1]), column)
    else:  # a section whose lines are all comments
        at, column, keys = _line_end(text, _end(text, entry)), column + 2, keys[1:]
    newline = "\r\n" if "\r\n" in text else "\n"
    lines = "".join(f"{newline}{' ' * (column + 2 * depth)}{_word(key)}:" for depth, key in enumerate(keys))
    return f"{text[:at]}{lines} {value}{text[at:]}"


def _deleted(text: str, keys: Keys) -> str:
    section, entry, _ = _descend(text, keys)
    assert entry is not None, "the caller has checked that the setting exists"
    start, end = entry[0].start_mark.index, _end(text, entry)
    if not section.flow_style:
        end = _after_comments(text, end, entry[0].start_mark.column)
        return text[: start - entry[0].start_mark.column] + re.sub(r"\A\r?\n", "", text[end:])
    if at := section.value.index(entry):
        return text[: _end(text, section.value[at - 1])] + text[end:]
    return text[:start] + re.sub(r"\A\s*,\s*", "", text[end:])


def _end(text: str, entry: Entry) -> int:
    """Return the index after an entry's value. The end mark of an indented section follows its last comments."""
    key, node = entry
    if node.tag == NULL_TAG and not node.value:
        colon = re.compile(r"\s*:").match(text, key.end_mark.index)
        return int(colon.end() if colon else key.end_mark.index)
    if isinstance(node, yaml.CollectionNode) and not node.flow_style:
        return _end(text, node.value[-1] if isinstance(node, yaml.MappingNode) else (key, node.value[-1]))
    return len(text[: node.end_mark.index].rstrip())


def _line_end(text: str, at: int) -> int:
    return at + len(re.split(r"[\r\n]", text[at:], maxsplit=1)[0])


def _after_comments(text: str, at: int, column: int) -> int:
    """Return the end of the line at `at`, or of the comments below it that are indented further than `column`."""
    comments = re.compile(rf"(?:\r?\n {{{column + 1},}}#[^\r\n]*)*").match(text, _line_end(text, at))
    assert comments is not None, "the pattern matches the empty string"
    return comments.end()
