"""Turns the bytes that a command writes into plain lines, and keeps only the last state of a line that is redrawn."""

import codecs
import re

from storage.segments.text import harmless

LINE_CHARACTERS_MAX = 16 << 10  # a longer line is broken
ROWS_MAX = 100  # that the cursor can go back up; no terminal is much higher
ESCAPE_CHARACTERS_MAX = 2 << 10  # an unterminated sequence is then text; a hyperlink's sequence has its URL
# The sequences of ECMA-48: control sequences (5.4), control strings (5.6), and the other escape sequences of ECMA-35.
_SEQUENCE = r"\x1b\[[0-?]*[ -/]*[@-~]|\x1b[\]PX^_][^\x07\x1b\n]*(?:\x07|\x1b\\)|\x1b[ -/]*[0-OQ-WYZ\\`-~]"
_CONTROL = re.compile(rf"({_SEQUENCE}|[\r\n]|\x08+)")
_INCOMPLETE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*|[\]PX^_][^\x07\x1b\n]*\x1b?|[ -/]*)\Z")
_VERTICAL = re.compile(r"\x1b\[([0-9]{0,4})([ABEF])")
_ERASURES = ("\x1b[2K", "\x1b[1K")
_RETURNS = ("\r", "\x1b[G", "\x1b[0G", "\x1b[1G")


class Transcript:
    """The text of one output. A line is finished once the cursor is below it and is not expected to return."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._partial_escape = ""  # the beginning of an escape sequence
        self._rows = [""]
        self._row = 0
        self._replaces = False  # the next text replaces the row's
        self._display_height = 0  # the rows above the last that a display of several lines has redrawn
        self._rows_since_cursor_up = 0  # added since the cursor last went up
        self.was_redrawn = False  # whether the unfinished text has replaced other text

    @property
    def unfinished(self) -> str:
        """The text that may still be redrawn or continued, such as a progress bar."""
        return "\n".join(self._rows).rstrip("\n")

    def feed(self, chunk: bytes) -> str:
        """Add output, and return the lines that it finishes.

        A chunk may end inside an escape sequence, whose beginning is then kept for the next call.
        """
        text = self._partial_escape + self._decoder.decode(chunk)
        incomplete = _INCOMPLETE.search(text, max(0, len(text) - ESCAPE_CHARACTERS_MAX))
        self._partial_escape = incomplete[0] if incomplete else ""
        text = text[: len(text) - len(self._partial_escape)]
        has_controls = "\r" in text or "\x1b" in text or "\x08" in text
        if not (has_controls or self._display_height or self._replaces):  # plain text, which needs no cursor
            lines, newline, self._rows[0] = (self._rows[0] + harmless(text)).rpartition("\n")
            self.was_redrawn &= not newline
            return lines + newline + self._finish_rows()
        for piece in filter(None, _CONTROL.split(text)):
            self._apply_piece(piece)
        return self._finish_rows()

    def flush(self) -> str:
        """Finish all lines, at the end of the output or before a gap in it.

        No later text can continue or redraw them. The state is reset, so that text after a gap is not joined to a line
        from before it.
        """
        unfinished = self.unfinished
        self._decoder.reset()
        self._partial_escape = ""
        self._rows = [""]
        self._row = self._display_height = 0
        self._replaces = self.was_redrawn = False
        return f"{unfinished}\n" if unfinished else ""

    def _apply_piece(self, piece: str) -> None:
        """Apply one control sequence or one run of text to the rows, as a terminal would. Colors are dropped.

        The log then has only the last state of a progress bar, and not each of its redraws.
        """
        if piece == "\n":
            self._move_down()
        elif piece in _RETURNS:
            self._replaces = True
        elif piece in _ERASURES:
            self._rows[self._row] = ""
        elif piece[0] == "\x08":
            self._rows[self._row] = self._rows[self._row][: -len(piece)]
            self.was_redrawn = True
        elif vertical := _VERTICAL.fullmatch(piece):
            self._move_cursor(vertical[2], int(vertical[1] or 1))
        elif not _CONTROL.fullmatch(piece):
            self.was_redrawn |= self._replaces
            before = "" if self._replaces else self._rows[self._row]
            self._rows[self._row] = before + harmless(piece)
            self._replaces = False

    def _move_down(self) -> None:
        """Handle a newline: add a row at the bottom, or else go to the next row, which the next text then redraws."""
        self._row += 1
        self._replaces = self._row < len(self._rows)
        if self._row == len(self._rows):
            self._rows.append("")
            self._rows_since_cursor_up += 1

    def _move_cursor(self, direction: str, count: int) -> None:
        """Move the cursor up (A, F) or down. Going up shows how many rows a display redraws, which stay unfinished.

        A display of several progress bars is then stored once, and not at each redraw.
        """
        if direction in "AF":
            missing = min(count - self._row, ROWS_MAX - len(self._rows))  # those were finished before this first redraw
            if missing > 0:
                self._rows[:0] = [""] * missing
                self._row += missing
            self._row = max(0, self._row - count)
            self._display_height = min(ROWS_MAX, len(self._rows) - 1 - self._row)
            self._rows_since_cursor_up = 0
        else:
            self._row = min(len(self._rows) - 1, self._row + count)
        self._replaces = True

    def _finish_rows(self) -> str:
        """Remove and return the rows above the cursor that no display will redraw. An overlong row finishes all.

        Only these rows go into the log, where they cannot be changed any more. The limit bounds the memory for output
        without newlines.
        """
        if self._rows_since_cursor_up > self._display_height + 1:  # the display has ended
            self._display_height = 0
        count = min(self._row, max(0, len(self._rows) - 1 - self._display_height))
        finished = self._rows[:count]
        del self._rows[:count]
        self._row -= count
        if finished:
            self.was_redrawn = bool(self._display_height)
        if any(len(row) > LINE_CHARACTERS_MAX for row in self._rows):
            finished += self._rows
            self._rows = [""]
            self._row = self._display_height = 0
        return "".join(f"{row}\n" for row in finished)
