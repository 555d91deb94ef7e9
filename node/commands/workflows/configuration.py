"""Prepares the new text for `spore config`, and submits it to the local agent, which signs and publishes it."""

import difflib
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from node.base.ipc.address import LINE_BYTES_MAX
from node.base.ipc.client import ask
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows.errors import usage_errors
from node.config import FILE_BYTES_MAX, HOSTS_FILE_NAME, ConfigError, inspect_fleet, parse_fleet
from node.config.editing import EditError, keys_of, value_at, with_value, without_value
from node.peers.pki.signed import pack
from protocol import shell
from protocol.errors import Code, code_of

Facts = dict[str, Any]
ATTEMPTS_MAX = 5  # of a change whose base another change replaces; machines that join together cause that
PACKED_CHARACTERS_MAX = LINE_BYTES_MAX - 4096  # the rest of a request; some thousand hosts compress to this
NOTE_CHARACTERS_MAX = 200


class ConfigCommands:
    """The changes of `spore config`. Each returns the response to `config_apply`, or raises CommandError.

    Before a change that deletes or strands files, `confirm` gets its effects. It raises CommandError to cancel.
    """

    def __init__(
        self,
        directory: Path,
        wait_seconds: float,
        note: str | None,
        confirm: Callable[[list[Facts]], None] = lambda effects: None,
    ) -> None:
        self._confirm = confirm
        self._directory = directory
        self._wait_seconds = wait_seconds
        self._note = note

    def read(self, version: str = "") -> Facts:
        facts: Facts = ask(self._directory, "config", version=version)
        return facts

    def get(self, key: str) -> str:
        """Return a setting of this node's hosts file, in a form that `set` accepts. Text has no quotes."""
        text = self.read()["text"]
        with usage_errors(ConfigError, EditError):
            value = value_at(text, keys_of(text, key), quoted=False)
        if value is None:
            message = f"the hosts file does not set {key}; docs/reference/settings.md lists the keys and defaults"
            raise CommandError(message, code=Code.NOT_FOUND)
        return value

    def set(self, key: str, value: str) -> Facts:
        return self.change(lambda text: with_value(text, keys_of(text, key), value), f"set {key} {value}")

    def unset(self, key: str) -> Facts:
        return self.change(lambda text: without_value(text, keys_of(text, key)), f"unset {key}")

    def apply(self, file: str | None) -> Facts:
        """Publish a file, or this node's own hosts file."""
        if file is None:
            return self.change(lambda text: text, "apply")
        text = read_text(file)
        with usage_errors(ConfigError):
            parse_fleet(text, file)
        return self._submit(text, "", f"apply {os.path.basename(file)}")

    def rollback(self, version: str | None) -> Facts:
        """Publish the settings of an earlier version, by default the previous one. The members stay the same."""
        wanted = self.read(version or "")["published"]
        if version is None and (wanted is None or wanted["parent_text"] is None):
            message = "there is no earlier configuration; `spore config history` lists the published ones"
            raise CommandError(message, EXIT_USAGE, code=Code.NOT_FOUND)
        text, number = (
            (wanted["text"], wanted["version"]) if version else (wanted["parent_text"], wanted["version"] - 1)
        )
        states = {peer["node"]: peer["state"] for peer in ask(self._directory, "peers")}
        return self.change(lambda now: _with_members(text, now, states), f"rollback to {number}")

    def edit(self) -> Facts | None:
        """Open the hosts file in the user's editor, and publish the result. Returns None if nothing was changed."""
        before = self.read()
        if before["read_only"]:  # fail before the user starts to edit
            raise CommandError(before["read_only"], EXIT_USAGE, code=Code.ISSUER_UNAVAILABLE)
        descriptor, name = tempfile.mkstemp(prefix="spore-hosts-", suffix=".yaml")
        with open(descriptor, "wb") as file:
            file.write(before["text"].encode())
        try:
            text = _edited(name)
            facts = None if text == before["text"] else self._submit(text, before["base"], "edit")
        except CommandError as error:
            configure = shell.command("spore", "config", "apply", name)
            kept = f"your edit is kept in {name}: correct it, and run `{configure}`"
            raise CommandError(f"{error.message}; {kept}", error.exit_code, code=error.code) from error
        os.unlink(name)
        return facts

    def change(self, edit: Callable[[str], str], note: str) -> Facts:
        attempts = 1
        while True:
            before = self.read()
            with usage_errors(ConfigError, EditError):
                text = edit(before["text"])
            try:
                return self._submit(text, before["base"], note)
            except CommandError as error:
                if error.code is not Code.CONFLICT or attempts == ATTEMPTS_MAX:
                    raise
            attempts += 1

    def _submit(self, text: str, base: str, note: str) -> Facts:
        packed = _packed(text)
        if len(packed) > PACKED_CHARACTERS_MAX:
            message = "the hosts file is too large to publish; shorten it, or copy it to the nodes with Ansible"
            raise CommandError(message, EXIT_USAGE, code=Code.LIMIT_EXCEEDED)
        effects = [] if self.read()["read_only"] else self._effects(packed)  # the agent refuses that change
        if effects:
            self._confirm(effects)
        said = (self._note or note).encode(errors="replace").decode()[:NOTE_CHARACTERS_MAX]
        facts: Facts = ask(
            self._directory, "config_apply", packed=packed, base=base, note=said, timeout_seconds=self._wait_seconds
        )
        return facts | {"effects": effects}

    def _effects(self, packed: str) -> list[Facts]:
        """Return the existing files that a hosts file would delete or strand."""
        effects: list[Facts] = ask(self._directory, "config_effects", packed=packed)
        return effects

    def diff(self, other: str | None) -> tuple[list[str], list[Facts]]:
        """Return the changes of a file, of a published version, or of this node's file, and a file's effects."""
        if other is None or (other != "-" and other.isalnum() and not os.path.exists(other)):
            return self._diff_of_version(other), []
        text = read_text(other)
        packed = _packed(text)
        effects = self._effects(packed) if len(packed) <= PACKED_CHARACTERS_MAX else []
        return _unified(self.read()["text"], text, HOSTS_FILE_NAME, other), effects

    def _diff_of_version(self, other: str | None) -> list[str]:
        facts = self.read(other or "")
        if (published := facts["published"]) is None:
            return []
        name = f"configuration {published['version']}"
        if other is None:
            return _unified(published["text"], facts["text"], name, HOSTS_FILE_NAME)
        return _unified(published["parent_text"] or "", published["text"], "its parent", name)


def _packed(text: str) -> str:
    return pack(text.encode(errors="surrogateescape"))


def read_text(file: str) -> str:
    """Read a hosts file, or standard input for `-`. Raises CommandError."""
    try:
        with click.open_file(os.path.expanduser(file), "rb") as stream:
            content: bytes = stream.read(FILE_BYTES_MAX + 1)
        return content.decode("utf-8-sig")
    except OSError as error:
        raise CommandError(f"{file} cannot be read: {error.strerror}", EXIT_USAGE, code=code_of(error)) from error
    except UnicodeError:
        raise CommandError(
            f"{file} is not UTF-8 text; save it as UTF-8", EXIT_USAGE, code=Code.INVALID_CONFIG
        ) from None


def _edited(name: str) -> str:
    """Run the editor until the file is valid or the user gives up."""
    while True:
        try:
            click.edit(filename=name)
        except click.ClickException as error:
            raise CommandError(f"{error.message}; set $EDITOR", code=Code.PROGRAM_FAILED) from error
        text = read_text(name)
        found = inspect_fleet(text)
        if found.fleet is not None:
            return text
        click.echo(found.report(), err=True)
        if not (os.isatty(0) and click.confirm("Edit it again?", default=True, err=True)):
            raise CommandError("the hosts file is invalid, and was not published", EXIT_USAGE, code=Code.INVALID_CONFIG)


def _with_members(earlier: str, now: str, states: dict[str, str]) -> str:
    """Add the hosts that have joined since an earlier version, and drop those that were removed."""
    listed_then, listed_now = (parse_fleet(text).hosts for text in (earlier, now))
    for node in listed_now:
        if node not in listed_then and states.get(node) != "removed":
            earlier = with_value(earlier, ("hosts", node), value_at(now, ("hosts", node)) or "{}")
    for node in listed_then:
        if node not in listed_now and states.get(node) == "removed":
            earlier = without_value(earlier, ("hosts", node))
    return earlier


def _unified(before: str, after: str, before_name: str, after_name: str) -> list[str]:
    return list(difflib.unified_diff(before.splitlines(), after.splitlines(), before_name, after_name, lineterm=""))
