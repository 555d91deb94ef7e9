"""Generates the pages of docs/reference that describe definitions in the code.

python -m tests.tools.reference
"""

from collections.abc import Callable

from tests.support.paths import ROOT
from tests.tools.reference import (
    cli,
    error_codes,
    features,
    json_output,
    monitoring,
    python_client,
    settings,
    socket_commands,
)

FOLDER = ROOT / "docs" / "reference"
PAGES: dict[str, Callable[[], str]] = {
    "cli.md": cli.generate,
    "error-codes.md": error_codes.generate,
    "json.md": json_output.generate,
    "metrics-and-events.md": monitoring.generate,
    "optional-features.md": features.generate,
    "python-api.md": python_client.generate,
    "settings.md": settings.generate,
    "socket-commands.md": socket_commands.generate,
}
