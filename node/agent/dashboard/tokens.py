"""The dashboard's access tokens, saved in `DIR/page.json` so that open tabs survive a restart of the agent.

A token is never sent over HTTP or stored. A tab sends a credential: the hash of this agent run's nonce and the token's
hash. A process that takes over the port while the agent is down collects only credentials that no later run accepts.
"""

import hmac
import json
import secrets
from dataclasses import astuple, dataclass
from pathlib import Path

from node.base.host.atomic_files import replace_file
from protocol.config_hash import text_digest

VALID_SECONDS = 7 * 86_400  # outlasts a long weekend; a user who leaves the agent's group loses access within a week
TOKENS_MAX = 32  # per user; the oldest are dropped


@dataclass(frozen=True, slots=True)
class Grant:
    """One token, identified by its hash. `user` requested it, and is 0 for root and the agent's user."""

    key: str
    user: int
    expires_at: float


class Tokens:
    """The dashboard's valid access tokens, and the port for which they were issued."""

    def __init__(self, path: Path, now: float) -> None:
        self._path = path
        self.run_nonce = secrets.token_hex(16)
        self.port, self.grants = _read(path)
        self.grants = [grant for grant in self.grants if grant.expires_at > now]

    def make(self, user: int, now: float) -> tuple[str, Grant]:
        token = secrets.token_hex(16)
        grant = Grant(text_digest(token), user, now + VALID_SECONDS)
        valid = [each for each in self.grants if each.expires_at > now]
        own = [each for each in valid if each.user == user]
        self.grants = [*(each for each in valid if each.user != user), *own[1 - TOKENS_MAX :], grant]
        return token, grant

    def revoke(self, user: int) -> int:
        """Revoke a user's tokens, or all tokens if `user` is 0. Return how many were revoked."""
        before, self.grants = self.grants, [each for each in self.grants if user not in (0, each.user)]
        return len(before) - len(self.grants)

    def admit(self, shown: str, now: float) -> Grant | None:
        said = shown.encode(errors="replace")
        valid = (grant for grant in self.grants if grant.expires_at > now)
        return next((grant for grant in valid if hmac.compare_digest(said, self._credential(grant))), None)

    def _credential(self, grant: Grant) -> bytes:
        return text_digest(self.run_nonce + grant.key).encode()

    def save(self) -> None:
        """Write the tokens to disk, or delete the file if there are none. Raises OSError."""
        if self.grants:
            kept = {"port": self.port, "grants": [astuple(grant) for grant in self.grants]}
            replace_file(self._path, json.dumps(kept).encode())
        else:
            self._path.unlink(missing_ok=True)


def _read(path: Path) -> tuple[int, list[Grant]]:
    """Load the port and the token hashes. An unreadable file grants no access, and `spore ui` overwrites it."""
    try:
        kept = json.loads(path.read_bytes())
        grants = [Grant(str(key), int(user), float(until)) for key, user, until in kept["grants"]]
        return (int(kept["port"]), grants) if 0 < kept["port"] < 1 << 16 else (0, [])
    except OSError, ValueError, TypeError, KeyError, OverflowError:
        return 0, []
