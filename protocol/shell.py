"""Builds every command that spore prints for a user to paste.

Other nodes choose the names of files and runs, so a name must never reach the user's shell as code. The client shares
this module, which therefore uses only the standard library of Python 3.9.
"""

import shlex

# Messages put commands between backticks, and separate a cause from its remedy with a semicolon.
_DELIMITERS = "`;"


def command(*words: object) -> str:
    """Return one line of printable text that a POSIX shell splits into exactly `words`."""
    line = shlex.join(map(str, words))
    return "".join(map(_printable, line))


def _printable(character: str) -> str:
    """Spell out a character that a terminal cannot show, or that would seem to end the command.

    `shlex` has put such characters between single quotes, so the result closes and reopens them.
    """
    if character.isprintable() and character not in _DELIMITERS:
        return character
    if character == "\n":
        return r"'$'\n''"  # a command substitution would drop it
    octal = "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))
    return f"""'"$(printf '{octal}')"'"""
