"""Prints tables: in full to a pipe or with `--wide`, otherwise fitted to the terminal.

To fit a table, empty columns are dropped first, then the optional (`spare`) ones. Then the widest columns shrink:
sentences are wrapped, and names are truncated in the middle. Numbers and short values such as digests are never cut.

rich only measures and splits text here. Importing `rich.table` takes longer than a short command, and it needs about
30 times as long for each row.
"""

import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import click

from node.base.render import WIDE

GAP = "  "
NOTHING = "—"
WHOLE_CELLS = 19  # a column up to this width is never cut: a digest, a time, a size or an address
NAME_CELLS, SENTENCE_CELLS = 60, 30  # optional columns are dropped to give names and sentences this width
LEAST_CELLS = 12  # minimum for a name or a sentence; other columns are dropped to keep it
SENTENCE_WORDS = 4  # a column with a cell of this many words is wrapped, not truncated


@dataclass(slots=True)
class Column:
    """A column whose first cell is the heading. Widths are in terminal cells; a Chinese character takes two."""

    cells: list[str]
    right: bool
    whole: int
    width: int

    @property
    def heading(self) -> str:
        return self.cells[0]

    def is_sentences(self) -> bool:
        """Return whether the column contains sentences or comma-separated lists, which can be wrapped."""
        return any(cell.count(" ") + 1 >= SENTENCE_WORDS or ", " in cell for cell in self.cells)

    def needs(self, cells: int) -> int:
        """Return the column's width if names and sentences are limited to `cells`."""
        return self.whole if self.right or self.whole <= WHOLE_CELLS else min(self.whole, cells)


def print_rows(rows: Sequence[Sequence[str]], right: Iterable[str], spare: Sequence[str]) -> None:
    """Print a table whose first row contains the headings."""
    numbers = set(right)
    columns = [_column(list(cells), cells[0] in numbers) for cells in zip(*rows, strict=True)]
    if not sys.stdout.isatty():
        print(*_lines(columns), sep="\n")
        return
    context = click.get_current_context(silent=True)
    wide = context.meta.get(WIDE) if context else None  # None if the command has no --wide option
    cells = shutil.get_terminal_size().columns
    shown = columns if wide else fitted(columns, spare, cells)
    heading, *lines = _lines(shown)
    print(click.style(heading, bold=True), *lines, sep="\n")
    if wide is not None and (hidden := _hidden(columns, shown)):
        print(click.style("\n".join(_wrapped(f"--wide shows {hidden}", cells)), dim=True))


def _column(cells: list[str], right: bool) -> Column:
    whole = max(map(width_of, cells))
    return Column(cells, right, whole, whole)


def fitted(columns: Sequence[Column], spare: Sequence[str], cells: int) -> list[Column]:
    """Return the columns that fit a terminal `cells` wide, with their widths set. `spare` names the optional ones."""
    shown = list(columns)
    wanted = {id(c): c.needs(SENTENCE_CELLS if c.is_sentences() else NAME_CELLS) for c in columns}
    for heading in [*(column.heading for column in columns[1:] if set(column.cells[1:]) == {NOTHING}), *spare]:
        if _span(wanted[id(column)] for column in shown) > cells:
            shown = [column for column in shown if column.heading != heading]
    while len(shown) > 1 and _span(column.needs(LEAST_CELLS) for column in shown) > cells:
        shown.pop()
    most = max(1, cells)
    while most > LEAST_CELLS and _span(column.needs(most) for column in shown) > cells:
        most -= 1
    for column in shown:
        column.width = min(column.needs(most), max(2, cells))
    return shown


def _span(widths: Iterable[int]) -> int:
    return sum(width + len(GAP) for width in widths) - len(GAP)


def _hidden(columns: Sequence[Column], shown: Sequence[Column]) -> str:
    headings = {column.heading for column in shown}
    cut = any(column.width < column.whole and not column.is_sentences() for column in shown)
    return ", ".join(["whole names"] * cut + [c.heading for c in columns if c.heading not in headings])


def _lines(columns: Sequence[Column]) -> Iterator[str]:
    wraps = [column.width < column.whole and column.is_sentences() for column in columns]
    for row in zip(*(column.cells for column in columns), strict=True):
        parts = [
            _wrapped(cell, column.width) if wrap else [shortened(cell, column.width)]
            for cell, column, wrap in zip(row, columns, wraps, strict=True)
        ]
        for line in range(max(map(len, parts))):
            cells = [_padded(part[line] if line < len(part) else "", c) for part, c in zip(parts, columns, strict=True)]
            yield GAP.join(cells).rstrip()


def _padded(text: str, column: Column) -> str:
    fill = " " * (column.width - width_of(text))
    return fill + text if column.right else text + fill


def width_of(text: str) -> int:
    if text.isascii() or text == NOTHING:
        return len(text)
    from rich.cells import cell_len  # loads Unicode tables, which most commands never need

    return cell_len(text)


def shortened(name: str, width: int) -> str:
    """Truncate a name in the middle. More of the end is kept, because files in one directory differ there."""
    if width_of(name) <= width:
        return name
    from rich.cells import split_text  # it replaces a wide character at the cut with spaces

    beginning = split_text(name, (width - 1) // 3)[0].rstrip()
    end_cells = width - 1 - width_of(beginning)
    end = split_text(name, width_of(name) - end_cells)[1].lstrip()
    return f"{beginning}…{end}"


def _wrapped(sentence: str, width: int) -> list[str]:
    """Wrap text between words. A word that is longer than a line continues on the next line."""
    from rich.cells import chop_cells

    lines = []
    while width_of(sentence) > width:
        count = max(1, len(chop_cells(sentence, width)[0]))
        space = sentence.rfind(" ", 1, count + 1)
        lines.append(sentence[: count if space < 0 else space])
        sentence = sentence[count if space < 0 else space + 1 :]
    return [*lines, sentence] if sentence or not lines else lines
