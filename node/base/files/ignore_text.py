"""Decodes an ignore file into lines, whatever wrote it. A line that is misread would let a private file leave.

Git reads only bytes with LF or CRLF. This also reads CR line ends, UTF-16 and UTF-32, legacy code pages, and files that
mix them: PowerShell's `>>` appends UTF-16 to any file, and a shell's appends UTF-8.
"""

from __future__ import annotations

import codecs
import errno
import os
import re
import unicodedata
from contextlib import suppress
from typing import NamedTuple

# A file does not name its code page, so a line applies in each of these. A wrong reading is a name that nobody uses.
CODE_PAGES = (
    *("cp1252", "cp1250", "cp1251", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp874", "cp437", "cp850"),
    *("cp866", "koi8_r", "iso8859_2", "iso8859_15", "mac_roman", "cp932", "euc_jp", "gbk", "cp949", "cp950"),
)
LEGACY_LINES_MAX = 1_000  # each becomes up to 22 patterns
STARTS_MAX = 64  # tried per line; a few characters, such as U+4E0A, contain the byte of a line end
UNITS_MAX = 4096  # per line of UTF-16 or UTF-32: PATH_MAX

_MARKS = {  # the mark of UTF-32-LE begins with that of UTF-16-LE
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
# macOS names a file `Icon\r`, and the usual rules for it are `Icon\r\r\n` and `Icon[\r]`.
_LINE_END = re.compile(rb"\r?\n|(?!(?<=Icon)\r\r\n|(?<=\[)\r\])\r")
_END_BYTE = re.compile(rb"[\r\n]")
_GLUED = re.compile(rb"[ -~]{3}")  # UTF-16 has a NUL in each ASCII character
_INDIC = re.compile(r"[\u0a00-\u0aff\u0d00-\u0dff]")  # in UTF-16, their high byte is that of LF or CR
_SWAPPED_ASCII = "".join(chr(code << 8) for code in range(32, 127))
# Control characters, a mark within a line, and ASCII that was read in the wrong byte order or from an odd offset.
_MISREAD = re.compile(rf"[\0-\x08\x0a-\x1f\ufeff]|\A[{_SWAPPED_ASCII}]{{2,}}\Z")
_CONVERTED_LINE_END = re.compile(rb"\r\n\0\r\n\0|\r\0\r\n\0")  # by a program that took UTF-16 for bytes


class _WideLine(NamedTuple):
    """A line of UTF-16 or UTF-32, and its range in the file."""

    start: int
    end: int
    codec: str
    text: str


def lines_of(content: bytes, name: str) -> list[str]:
    """Return the lines of the ignore file `name`, as file names are decoded. Raises OSError if it is unreadable."""
    try:
        return _decoded(_split(content))
    except ValueError:
        raise OSError(errno.EILSEQ, f"{name} has an unknown or mixed encoding; save it as UTF-8") from None


def _split(content: bytes) -> list[bytes]:
    """Split a file into lines, and convert those in UTF-16 or UTF-32 to UTF-8. Raises ValueError."""
    content = _CONVERTED_LINE_END.sub(b"\r\0\n\0", content)
    lines: list[bytes] = []
    at, codec = 0, ""
    last_nul = content.rfind(b"\0")
    while at <= last_nul:
        line = _next_wide_line(content, at, codec)
        lines += _LINE_END.split(content[at : line.start])
        lines.append(line.text.encode())
        at, codec = line.end, line.codec
    # A last line without a line end or ASCII has no NUL in UTF-16 either, so both readings apply.
    if (codec or content.startswith(tuple(_MARKS))) and (last := _wide_line(content, at, codec)):
        if _INDIC.search(last.text):
            raise ValueError("the last line is either one Indic word or several lines of one character")
        lines.append(last.text.encode())
    return lines + _LINE_END.split(content[at:])


def _next_wide_line(content: bytes, at: int, codec: str) -> _WideLine:
    """Find the next line of UTF-16 or UTF-32, which may follow lines of bytes. `codec` is that of the line before."""
    first_nul = content.index(b"\0", at)
    ends = [end.end() for end in _END_BYTE.finditer(content, at, first_nul)]
    for start in (at, *ends[-STARTS_MAX:]):
        if not codec and _GLUED.match(content, start):  # it was appended to a line that had no line end
            continue
        if line := _wide_line(content, start, codec):
            return line
    if not at and (line := _wide_line(content, 0, "utf-16-be")) and line.text.isascii():
        return line
    raise ValueError("the bytes are no text")


def _wide_line(content: bytes, start: int, codec: str) -> _WideLine | None:
    """Read one line in the codec that its byte order mark names, else in `codec`, else in UTF-16-LE."""
    codec = next((named for mark, named in _MARKS.items() if content.startswith(mark, start)), codec or "utf-16-le")
    cr, lf = "\r".encode(codec), "\n".encode(codec)
    line = re.compile(rb"((?:.{%d}){0,%d}?)(?:%b%b|%b|%b|\Z)" % (len(lf), UNITS_MAX, cr, lf, cr, lf), re.DOTALL)
    if found := line.match(content, start):
        with suppress(UnicodeError):
            text = found[1].decode(codec).removeprefix("\ufeff")
            return _WideLine(start, found.end(), codec, text) if _is_text(text) else None
    return None


def _is_text(line: str) -> bool:
    """Return whether a line was decoded rightly. A line end that was not becomes a stray letter of an Indic script."""
    if _MISREAD.search(line):
        return False
    if not _INDIC.search(line):
        return True
    letters = {letter for letter in line if not letter.isascii()}
    scripts = {unicodedata.name(letter, "").partition(" ")[0] for letter in letters} - {"ZERO"}  # zero-width joiners
    telling = {letter for letter in letters if ord(letter) & 0xFF not in b"\r\n"}  # the others may be blank lines
    return len(telling) > 1 and len(scripts) == 1 and "" not in scripts


def _decoded(lines: list[bytes]) -> list[str]:
    """Return the lines as git reads them and, if some are not UTF-8, also in every code page. Raises ValueError."""
    lines = [line.removeprefix(codecs.BOM_UTF8) for line in lines if line]
    with suppress(UnicodeError):
        b"\n".join(lines).decode()
        return [os.fsdecode(line) for line in lines]
    legacy = {line for line in lines if not (line.isascii() or line.startswith(b"#"))}
    if len(legacy) > LEGACY_LINES_MAX:
        raise ValueError("too many lines are not UTF-8")
    decoded: list[str] = []
    for line in lines:
        readings = {line}
        for page in CODE_PAGES if line in legacy else ():
            with suppress(UnicodeError):
                readings.add(line.decode(page).encode())
        decoded += map(os.fsdecode, sorted(readings))
    return decoded
