"""Who was given an address of the page, and until when: `DIR/page.json`, so that tabs outlast a restart.

A token never travels, and is not stored. A tab shows a *pass*, the hash of this life of the agent and of the token's
hash. Whoever listens on the port while the agent is away hears passes that no later life accepts.
"""

from __future__ import annotations

import hmac
import json
import secrets
from dataclasses import astuple, dataclass
from hashlib import sha256
from pathlib import Path

from node.host.atomic_files import replace_file

VALID_SECONDS = 7 * 86_400  # a tab may sleep over a long weekend; who left the agent's group is out within a week
TOKENS_MAX = 32  # of one user; the oldest make room


@dataclass(frozen=True, slots=True)
class Grant:
    """One token, by its hash. `user` asked for it: 0 for root and the agent's."""

    key: str
    user: int
    expires_at: float


class Tokens:
    """The grants, and the port for which they were made."""

    def __init__(self, path: Path, now: float) -> None:
        self._path = path
        self.life = secrets.token_hex(16)
        self.port, self.grants = _read(path)
        self.grants = [grant for grant in self.grants if grant.expires_at > now]

    def make(self, user: int, now: float) -> tuple[str, Grant]:
        token = secrets.token_hex(16)
        grant = Grant(_hashed(token), user, now + VALID_SECONDS)
        valid = [each for each in self.grants if each.expires_at > now]
        own = [each for each in valid if each.user == user]
        self.grants = [*(each for each in valid if each.user != user), *own[1 - TOKENS_MAX :], grant]
        return token, grant

    def withdraw(self, user: int) -> int:
        """A user's own tokens; root and the agent's user withdraw everybody's. Returns how many."""
        before, self.grants = self.grants, [each for each in self.grants if user not in (0, each.user)]
        return len(before) - len(self.grants)

    def admit(self, shown: str, now: float) -> Grant | None:
        said = shown.encode(errors="replace")
        valid = (grant for grant in self.grants if grant.expires_at > now)
        return next((grant for grant in valid if hmac.compare_digest(said, self._pass(grant))), None)

    def _pass(self, grant: Grant) -> bytes:
        return _hashed(self.life + grant.key).encode()

    def save(self) -> None:
        """Raises OSError."""
        if self.grants:
            kept = {"port": self.port, "grants": [astuple(grant) for grant in self.grants]}
            replace_file(self._path, json.dumps(kept).encode())
        else:
            self._path.unlink(missing_ok=True)


def _hashed(text: str) -> str:
    return sha256(text.encode()).hexdigest()


def _read(path: Path) -> tuple[int, list[Grant]]:
    """A file that cannot be read lets nobody in; `spore ui` writes it anew."""
    try:
        kept = json.loads(path.read_bytes())
        grants = [Grant(str(key), int(user), float(until)) for key, user, until in kept["grants"]]
        return (int(kept["port"]), grants) if 0 < kept["port"] < 1 << 16 else (0, [])
    except (OSError, ValueError, TypeError, KeyError, OverflowError):
        return 0, []
