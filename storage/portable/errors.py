"""Errors of `put` and `get` in the user's process."""

from __future__ import annotations


class FileError(Exception):
    """A file or directory could not be read, verified or written. `code` is a value of `protocol.errors.Code`."""

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


class DamagedError(FileError):
    """The data failed verification, or changed while it was read."""


class ArchiveError(FileError):
    """A tar archive is truncated or malformed, or has a member that is unsafe to extract."""


class DestinationError(FileError):
    """The destination must not be replaced. The caller completes the message with the name of its path option."""
