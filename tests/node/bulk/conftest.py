"""Fixtures of the bulk tests."""

from tests.support.bulk_world import a_fixture, b_fixture, world_fixture  # noqa: F401 - fixtures
