"""SVG charts for light and dark backgrounds: stacked line panels, bar charts and sparklines.

`spore simulate --plot`, `spore age --plot` and the dashboard use this module.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from math import ceil, floor, log10
from textwrap import wrap

from node.base.render.text import printable

WIDTH, PANEL, LEFT, RIGHT, TOP, GAP, LINE = 760, 150, 64, 150, 58, 62, 14  # pixels
COMMAND_CHARACTERS = 108  # per line of the monospaced subtitle
STYLE = """
  svg { font: 12px system-ui, sans-serif; }
  .page { fill: #ffffff; } text { fill: #333333; }
  .small { font-size: 11px; } .code { font: 11px ui-monospace, monospace; }
  .title { font-size: 14px; font-weight: 600; }
  .grid { stroke: #dddddd; } .axis { stroke: #888888; fill: none; } .mark { stroke: #999999; stroke-dasharray: 2 3; }
  .line { fill: none; stroke-width: 2; } .dash { stroke-dasharray: 6 4; }
  .a { stroke: #0b66c3; } .b { stroke: #c2540a; } .ta { fill: #0b66c3; } .tb { fill: #c2540a; }
  @media (prefers-color-scheme: dark) {
    .page { fill: #16181c; } text { fill: #d6d9de; } .grid { stroke: #33373d; } .axis { stroke: #7a8089; }
    .a { stroke: #62aef7; } .b { stroke: #f29b55; } .ta { fill: #62aef7; } .tb { fill: #f29b55; }
  }
"""
FLUID_STYLE = """
  svg { font-family: Inter, system-ui, sans-serif; }
  .fa { fill: #0b66c3; } .fb { fill: #c2540a; } .track { fill: #888888; opacity: 0.16; } .faint { opacity: 0.75; }
  .area { opacity: 0.14; } polyline { vector-effect: non-scaling-stroke; stroke-linejoin: round; }
  @media (prefers-color-scheme: dark) { .fa { fill: #62aef7; } .fb { fill: #f29b55; } }
"""
BAR, STRIP = 34, 64  # pixels: the height of a bar with its label, and of a sparkline
LABEL_CHARACTERS = 30  # fits beside a bar's value on a phone screen

Points = Sequence[tuple[float, float]]


@dataclass(frozen=True, slots=True)
class Curve:
    """One line in a panel. `css_class` is `a` or `b`, optionally followed by `dash`."""

    label: str
    points: Points
    css_class: str


@dataclass(frozen=True, slots=True)
class Panel:
    """One pair of axes. `log` makes the x axis logarithmic, and `marks` are vertical lines as (x, label)."""

    title: str
    x_label: str
    y_label: str
    curves: tuple[Curve, ...]
    y_max: float
    log: bool = False
    marks: tuple[tuple[float, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Bar:
    """One bar. `text` is the formatted value, and `css_class` is `a` or `b`."""

    label: str
    value: float
    text: str
    css_class: str


def picture(title: str, command: str, panels: Sequence[Panel]) -> str:
    """Return a deterministic SVG document of stacked line charts, with `command` as the subtitle."""
    lines = wrap(command, COMMAND_CHARACTERS, break_long_words=False, break_on_hyphens=False)
    top = TOP + LINE * (len(lines) - 1)
    height = top + len(panels) * (PANEL + GAP)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img">',
        f"<title>{_escaped(command)}</title>",
        f"<style>{STYLE}</style>",
        f'<rect class="page" width="{WIDTH}" height="{height}"/>',
        _text("title", 16, 22, title),
        *(_text("code", 16, 40 + LINE * index, line) for index, line in enumerate(lines)),
    ]
    for index, panel in enumerate(panels):
        frame = Frame(panel, top + index * (PANEL + GAP) + 14)
        parts += [*_axes(panel, frame), *_marks(panel, frame), *_curves(panel, frame)]
    return "\n".join([*parts, "</svg>"]) + "\n"


def bars(rows: Sequence[Bar], ticks: Sequence[tuple[float, str]], title: str = "") -> str:
    """Draw bars on a logarithmic axis from the first tick to the last.

    With a title, the result is a standalone file. Without one, it fills the width of its container.
    """
    low, high = ticks[0][0], ticks[-1][0]

    def percent(value: float) -> float:
        return round(100 * log10(min(max(value, low), high) / low) / log10(high / low), 1)

    parts = []
    for index, bar in enumerate(rows):
        y = BAR * index + 12
        label = _shortened(bar.label, LABEL_CHARACTERS * (3 if title else 1))
        parts += [_spread("", 0, y, label), _spread(f"t{bar.css_class}", 100, y, bar.text)]
        parts.append(f'<rect class="track" y="{y + 6}" width="100%" height="6" rx="3"/>')
        parts.append(
            f'<rect class="f{bar.css_class}" y="{y + 6}" width="{max(2, percent(bar.value))}%" height="6" rx="3"/>'
        )
    parts += [_spread("small faint", percent(at), BAR * len(rows) + 8, words) for at, words in ticks]
    return _fluid(parts, BAR * len(rows) + 12, title)


def strip(points: Points, words: str, begin: str, end: str) -> str:
    """Draw a sparkline for x from 0 to 1, scaled to its highest point and to the width of its container."""
    highest = max(value for _, value in points) or 1.0
    line = " ".join(f"{round(1000 * at)},{round(98 - 96 * value / highest)}" for at, value in points)
    corners = f"{round(1000 * points[-1][0])},100 {round(1000 * points[0][0])},100"
    parts = [
        _spread("small faint", 0, 10, words),
        f'<svg y="16" width="100%" height="{STRIP}" viewBox="0 0 1000 100" preserveAspectRatio="none">',
        '<polyline class="grid" points="0,99 1000,99"/>',
        f'<polygon class="area fa" points="{line} {corners}"/><polyline class="line a" points="{line}"/></svg>',
        _spread("small faint", 0, STRIP + 30, begin),
        _spread("small faint", 100, STRIP + 30, end),
    ]
    return _fluid(parts, STRIP + 34)


def _fluid(parts: list[str], height: int, title: str = "") -> str:
    """Wrap the parts in an SVG element. Positions are percentages, so text keeps its size at any width."""
    size = f'height="{height}"'
    if title:
        size = f'width="{WIDTH}" height="{height + TOP}"'
        head = [f"<title>{_escaped(title)}</title>", f'<rect class="page" {size}/>', _text("title", 16, 26, title)]
        parts = [*head, f'<svg x="16" y="44" width="{WIDTH - 32}" height="{height}">', *parts, "</svg>"]
    opening = f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img"><style>{STYLE}{FLUID_STYLE}</style>'
    return "\n".join([opening, *parts, "</svg>"]) + "\n"


def _spread(css_class: str, percent: float, y: int, words: str) -> str:
    anchor = {0: "start", 100: "end"}.get(round(percent), "middle")
    return f'<text class="{css_class}" x="{percent:g}%" y="{y}" text-anchor="{anchor}">{_escaped(words)}</text>'


def _shortened(words: str, most: int) -> str:
    return words if len(words) <= most else f"{words[: most // 2]}…{words[1 - most // 2 :]}"


def _escaped(words: str) -> str:
    """Escape text, replacing unprintable characters, most of which XML cannot represent."""
    return escape(printable(words), quote=False)


class Frame:
    """Maps the values of one panel to pixel coordinates."""

    def __init__(self, panel: Panel, top: int) -> None:
        self.top = top
        self.bottom = top + PANEL
        self.right = WIDTH - RIGHT
        self.log = panel.log
        self.y_max = panel.y_max
        values = [at for curve in panel.curves for at, _ in curve.points] or [1.0]
        self.high = 10.0 ** ceil(log10(max(10.0, *values))) if panel.log else max(1.0, *values)

    def x(self, value: float) -> float:
        share = log10(value) / log10(self.high) if self.log else value / self.high
        return round(LEFT + share * (self.right - LEFT), 1)

    def y(self, value: float) -> float:
        return round(self.bottom - min(1.0, value / self.y_max) * PANEL, 1)

    def x_ticks(self) -> list[float]:
        return [10.0**power for power in range(round(log10(self.high)) + 1)] if self.log else _ticks(self.high)


def _axes(panel: Panel, frame: Frame) -> list[str]:
    parts = [_text("", LEFT, frame.top - 8, panel.title)]
    for tick in _ticks(panel.y_max):
        y = frame.y(tick)
        parts.append(f'<line class="grid" x1="{LEFT}" x2="{frame.right}" y1="{y}" y2="{y}"/>')
        parts.append(_text("small", LEFT - 6, y + 4, f"{tick:g}", 'text-anchor="end"'))
    for tick in frame.x_ticks():
        x = frame.x(tick)
        parts.append(f'<line class="axis" x1="{x}" x2="{x}" y1="{frame.bottom}" y2="{frame.bottom + 4}"/>')
        parts.append(_text("small", x, frame.bottom + 16, f"{tick:g}", 'text-anchor="middle"'))
    corner = f"{LEFT},{frame.top} {LEFT},{frame.bottom} {frame.right},{frame.bottom}"
    parts.append(f'<polyline class="axis" points="{corner}"/>')
    centre = frame.top + PANEL / 2
    turned = f'text-anchor="middle" transform="rotate(-90 16 {centre})"'
    parts.append(_text("small", 16, centre, panel.y_label, turned))
    parts.append(_text("small", (LEFT + frame.right) / 2, frame.bottom + 32, panel.x_label, 'text-anchor="middle"'))
    return parts


def _marks(panel: Panel, frame: Frame) -> list[str]:
    """Draw the vertical marks, staggering their labels so that close ones do not overlap."""
    parts = []
    for index, (at, words) in enumerate(panel.marks):
        x = frame.x(at)
        parts.append(f'<line class="mark" x1="{x}" x2="{x}" y1="{frame.top}" y2="{frame.bottom}"/>')
        parts.append(_text("small", x + 3, frame.top + 10 + LINE * (index % 4), words))
    return parts


def _curves(panel: Panel, frame: Frame) -> list[str]:
    parts = []
    for index, curve in enumerate(panel.curves):
        pixels = " ".join(f"{frame.x(at)},{frame.y(value)}" for at, value in curve.points)
        parts.append(f'<polyline class="line {curve.css_class}" points="{pixels}"/>')
        y = frame.top + 14 + 18 * index
        key = f'x1="{frame.right + 8}" x2="{frame.right + 26}" y1="{y - 4}" y2="{y - 4}"'
        parts.append(f'<line class="line {curve.css_class}" {key}/>')
        parts.append(_text(f"t{curve.css_class[0]}", frame.right + 32, y, curve.label))
    return parts


def _text(css_class: str, x: float, y: float, words: str, more: str = "") -> str:
    shown = f' class="{css_class}"' if css_class else ""
    return f'<text{shown} x="{x:g}" y="{y:g}"{" " + more if more else ""}>{_escaped(words)}</text>'


def _ticks(highest: float) -> list[float]:
    """Return at most seven round ticks from zero to `highest`, in steps of 1, 2 or 5 times a power of ten."""
    power = floor(log10(highest))
    steps = [factor * 10.0**exponent for exponent in (power - 1, power, power + 1) for factor in (1, 2, 5)]
    step = next(step for step in steps if highest / step <= 6)
    return [step * index for index in range(int(highest / step + 1e-9) + 1)]
