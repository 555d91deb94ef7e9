"""Extracts the shell commands from docs/guides/deployment.md, section by section.

`$ ` is the control machine's prompt, and `NAME# ` is root's prompt on the host NAME.
"""

import re
from dataclasses import dataclass
from pathlib import Path

PAGE = Path(__file__).resolve().parents[3] / "docs" / "guides" / "deployment.md"
SECTION = re.compile(r"^## (.+)\n((?:(?!## ).*\n?)*)", re.MULTILINE)
BLOCK = re.compile(r"^```console\n(.*?)^```$", re.MULTILINE | re.DOTALL)
TYPED = re.compile(r"^(?:\$|([a-z]+)#) (.+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Line:
    """One command. An empty `host` means the control machine."""

    host: str
    words: str


def sections() -> dict[str, list[Line]]:
    """Return the commands under each heading that has any, in order."""
    found = {}
    for heading, text in SECTION.findall(PAGE.read_text()):
        lines = [Line(*typed) for block in BLOCK.findall(text) for typed in TYPED.findall(block)]
        if lines:
            found[heading] = lines
    return found


def hosts_file() -> str:
    """Return the example hosts file."""
    blocks = re.findall(r"^```yaml\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    return str(blocks[0])
