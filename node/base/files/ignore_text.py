"""Reads the rules of an ignore file, which is UTF-8 with or without a byte order mark."""

import codecs
import errno
import os
import re

# LF, CRLF or CR. macOS names a file `Icon\r`, and the usual rules for it are `Icon\r\r\n` and `Icon[\r]`.
_LINE_END = re.compile(rb"\r?\n|(?!(?<=Icon)\r\r\n|(?<=\[)\r\])\r")


def lines_of(content: bytes, name: str) -> list[str]:
    """Return the lines of the ignore file `name` without its comments, decoded as file names are.

    Raises OSError if a rule is not UTF-8 or the file has a NUL byte, as UTF-16 has. The caller must then copy nothing
    that the file covers, because a rule may exclude a secret.
    """
    refusal = OSError(errno.EILSEQ, f"{name} is not UTF-8 text; save it as UTF-8")
    if b"\0" in content:
        raise refusal
    lines = (line.removeprefix(codecs.BOM_UTF8) for line in _LINE_END.split(content))  # `cat` keeps each file's mark
    rules = [line for line in lines if line and not line.startswith(b"#")]
    try:
        b"\n".join(rules).decode()
    except UnicodeDecodeError:
        raise refusal from None
    return [os.fsdecode(rule) for rule in rules]
