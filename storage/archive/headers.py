"""Moved to `storage.portable.headers`."""

from storage.portable.headers import *  # noqa: F403
