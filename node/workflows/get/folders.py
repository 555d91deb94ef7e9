"""Moved to `download`."""

from node.workflows.get.download import is_folder as is_folder  # noqa: PLC0414
