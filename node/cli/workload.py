"""Parses the options with which a user describes a workload to `spore simulate`."""

from collections.abc import Iterator
from contextlib import contextmanager

from node.config.checks import SELFPLAY
from node.config.errors import BadValueError
from node.config.values import read_bytes, read_choice, read_count, read_role, read_seconds
from simulations.workloads.script import FORMS, LIVE_FORMS, InvalidCaseError, Write

EVERY_SECONDS_MIN = 0.001  # the resolution of virtual time
EVERY_SECONDS_MAX = 86_400.0
DISK_BYTES_MIN = 1 << 20
GUESTS_MAX = 500  # with more, a simulated minute takes too long to wait for


def read_write(text: str) -> Write:
    """Parse HOSTS:KIND:SIZE:EVERY[:FORM[=SIZE]]. Raises InvalidCaseError."""
    fields = text.split(":")
    if len(fields) not in (4, 5):
        raise InvalidCaseError(
            f"--write {text}: write HOSTS:KIND:SIZE:EVERY[:FORM], such as role=selfplay:game:20kB:5s"
        )
    hosts, kind, size, every, *rest = fields
    form, has_size, first_size = "".join(rest).partition("=")
    with _reading("--write", text):
        if rest:
            read_choice(form, LIVE_FORMS if has_size else FORMS)
        every_ms = round(1000 * read_seconds(every, EVERY_SECONDS_MIN, EVERY_SECONDS_MAX))
        first_bytes = read_bytes(first_size, 0) if has_size else 0
        return Write(hosts, kind, read_bytes(size, 1), every_ms, form, first_bytes, text)


def read_guests(text: str) -> tuple[int, str]:
    """Parse N[:ROLE]. Raises InvalidCaseError."""
    count, _, role = text.partition(":")
    with _reading("--guests", text):
        return read_count(count, 1, GUESTS_MAX), read_role(role or SELFPLAY)


def read_disk(text: str) -> int:
    """Parse the size of the simulated disks. Raises InvalidCaseError."""
    with _reading("--disk", text):
        return read_bytes(text, DISK_BYTES_MIN)


@contextmanager
def _reading(option: str, text: str) -> Iterator[None]:
    try:
        yield
    except BadValueError as error:
        raise InvalidCaseError(f"{option} {text}: {error}. {error.suggestion}") from error
