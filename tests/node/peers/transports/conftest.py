"""Fixtures of the transport tests."""

from tests.support.components.transports import only_ssh_fixture, sshd_fixture, world_fixture  # noqa: F401 - fixtures
