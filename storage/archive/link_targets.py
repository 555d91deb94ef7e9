"""Moved to `storage.portable.link_targets`."""

from storage.portable.link_targets import *  # noqa: F403
