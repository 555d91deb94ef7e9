"""Words the commands that protect what a safety check has found, with names that this node may write."""

import os
import re
from hashlib import sha256
from typing import TYPE_CHECKING

from protocol import shell
from protocol.fleet import WATCH_KIND

if TYPE_CHECKING:
    from node.context.context import AgentContext

LABEL_CHARACTERS_MAX = 40


def name_for(context: AgentContext, kind: str, path: str, version: str = "") -> str:
    """Return a name that belongs to one path on this node. A guest gets one in its scope, if it may write the kind."""
    label = re.sub(r"[^A-Za-z0-9_.]+", "-", os.path.basename(path))[:LABEL_CHARACTERS_MAX]
    suffix = sha256(os.fsencode(f"{context.node} {path} {version}")).hexdigest()[:12]
    name = f"recovered-{label}-{suffix}"
    scope = context.core.ctx.scope
    for pattern in scope.write if scope else ():
        allowed_kind, _, glob = pattern.partition("/")
        if allowed_kind in (kind, "*"):
            literal = re.sub(r"\[(.).*?\]", r"\1", glob).replace("?", "0")
            return literal.replace("*", name) if "*" in literal else f"{literal}/{name}"
    return name


def watch_command(context: AgentContext, folder: str, name: str = "") -> str:
    """Return the command that stores a directory. Without `name`, it adds to the history of no other directory."""
    return shell.command("spore", "watch", folder, "--name", name or name_for(context, WATCH_KIND, folder), "--wait")
