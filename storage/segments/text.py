"""The format of a segment of a command's output: zlib data with one line of JSON, followed by UTF-8 text."""

import json
import re
import zlib
from dataclasses import dataclass

TEXT_BYTES_MAX = 8 << 20  # twice the largest segment that an agent writes
# Control characters but tab and newline, surrogates, and the marks that reverse the direction of text (UAX #9).
_UNSAFE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff\u202a-\u202e\u2066-\u2069]")


@dataclass(frozen=True, slots=True)
class TextSegment:
    start: int  # the characters of its session that precede it
    text: str
    unfinished: str = ""  # the lines that the command may still redraw; the next segment replaces them

    @property
    def end(self) -> int:
        """The characters of its session up to its end, which is where the next segment starts."""
        return self.start + len(self.text)


def harmless(text: str) -> str:
    """Remove the characters with which text could control a terminal."""
    return _UNSAFE.sub("", text)


def encode(segment: TextSegment, nonce: str) -> bytes:
    """Return a segment's stored bytes.

    `nonce` gives equal texts different digests, because a writer identifies its parts by their digest.
    """
    header = json.dumps({"start": segment.start, "unfinished": segment.unfinished, "nonce": nonce})
    return zlib.compress(f"{header}\n{segment.text}".encode(), 3)


def decode(content: bytes) -> TextSegment:
    """Parse a segment. A guest may have written it, so its size is limited and its text cleaned. Raises ValueError."""
    decompressor = zlib.decompressobj()
    try:
        line, _, text = decompressor.decompress(content, TEXT_BYTES_MAX).partition(b"\n")
        header = json.loads(line)
        start = header["start"]
        unfinished = header["unfinished"]
    except (zlib.error, KeyError, TypeError, RecursionError) as error:
        raise ValueError("it is not a segment of output") from error
    if not decompressor.eof or type(start) is not int or start < 0 or type(unfinished) is not str:
        raise ValueError("it is malformed or too large")
    return TextSegment(start, harmless(text.decode(errors="replace")), harmless(unfinished))
