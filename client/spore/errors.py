"""What can go wrong. Each message is one sentence that says what to do."""

from __future__ import annotations

import re

EXIT_USAGE = 2  # of an error of the agent's: the request was wrong


class SporeError(Exception):
    """Something was not done. All other errors are kinds of this one."""


class NoAgent(SporeError):
    """No agent answers at the node's folder."""


class NotAllowed(SporeError):
    """This user may not use the agent's socket, or not for this."""


class OldAgent(SporeError):
    """The agent is of a release that cannot do this."""


class Refused(SporeError, ValueError):
    """What was asked for cannot be done as it stands: no such kind or node, a name that is not usable."""


class NotFound(SporeError, LookupError):
    """There is no such artifact."""


class OutOfReach(SporeError):
    """The artifact is known, and no node that has it brought its bytes."""


class TimedOut(SporeError, TimeoutError):
    """It was not done in time. What was accepted stays accepted, and the agent goes on sending it."""


class Interrupted(SporeError):
    """The agent ended in the middle of a call, and the call could not be repeated."""


class Damaged(SporeError):
    """Bytes are not what they should be, or changed while they were read. Nothing of them was kept."""


# Agents say what kind of error it is in words alone. These are the words of all that were released.
_KINDS: tuple[tuple[str, type[SporeError]], ...] = (
    (r"there is no command |\w+ takes no '", OldAgent),
    (r"only the agent's user and root may |.* a private file of another user", NotAllowed),
    (r"there is no artifact |no artifact (matches|is named like) |no version of |.* has no file ", NotFound),
    (r".* receipts.*; it stays accepted here$|.* is not in \w+://", TimedOut),
    (r".* could not be fetched: |no reachable node holds ", OutOfReach),
    (r"this agent is stopping |the agent serves \d+ clients already", Interrupted),
    (r"the bytes of .* came wrong", Damaged),
)


def error_of(message: str, exit_code: int) -> SporeError:
    """The error that an answer of the agent stands for."""
    usual = Refused if exit_code == EXIT_USAGE else SporeError
    kind = next((kind for words, kind in _KINDS if re.match(words, message)), usual)
    if kind is OldAgent:
        return OldAgent(f"the agent is too old for this ({message.partition(';')[0]}); upgrade it")
    return kind(re.sub(r"give --rows (\S+)$", r'give rows="\1"', message))
