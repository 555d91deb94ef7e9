"""Adds error codes to the errors of `endpoint`, which cannot import them because it runs on hosts without spore."""

from node.copying.mirror.endpoint.channel import ChannelBrokenError, EndpointError, reason
from node.copying.mirror.endpoint.commit import DATABASE_IN_USE, OPEN_THERE
from node.copying.mirror.endpoint.fetched import FETCHED
from node.copying.mirror.endpoint.receiver import APPENDED_THERE, KEPT_THERE
from node.copying.mirror.endpoint.source_file import BEING_WRITTEN, BUSY
from node.copying.mirror.endpoint.spellings import SAME_NAME
from node.copying.mirror.endpoint.staging import DAMAGED
from protocol.errors import NO_REASON, Code, CodedError, Reason, SporeError, code_of

# The endpoint protocol carries only the text of the reason why a path was skipped.
_SKIP_CODES = {
    **dict.fromkeys((BEING_WRITTEN, DAMAGED), Code.FILE_CHANGING),
    **dict.fromkeys((BUSY, DATABASE_IN_USE, OPEN_THERE), Code.FILE_IN_USE),
    **dict.fromkeys((*KEPT_THERE, APPENDED_THERE, FETCHED), Code.CONFLICT),
    SAME_NAME: Code.CONFLICT,
}


class MirrorError(CodedError, EndpointError):
    """A mirror, fetch or send cannot work until the user changes something."""

    code = Code.INVALID_REQUEST


def mirror_reason(error: Exception) -> Reason:
    """Return an exception's message with an error code, choosing one for sync errors that carry none."""
    code = code_of(error)
    if isinstance(error, ChannelBrokenError):
        code = Code.PEER_UNREACHABLE
    elif isinstance(error, EndpointError) and not isinstance(error, SporeError):
        code = Code.PEER_REJECTED
    return Reason(code, reason(error))


def skip_reason(text: str, prefix: str = "") -> Reason:
    """Attach an error code to the text that explains why a sync skipped a path."""
    return Reason(_SKIP_CODES.get(text, Code.TRANSFER_FAILED), prefix + text)


def first_skip_reason(left: dict[str, str]) -> Reason:
    """Return why the first of the skipped paths was skipped, or NO_REASON if there is none."""
    for path, text in left.items():
        return skip_reason(text, f"{path or '.'}: ")
    return NO_REASON
