"""Draws the plot of the project's README from the tables of benches/README.md."""

from __future__ import annotations

import re
from html import escape

from options import SYSTEMS

# The label of a bar, and its cell of the table: a median, and its range if there is one.
Bar = tuple[str, str]
LOADERS = [SYSTEMS[name] for name in ("torchfs", "rust", "window", "tls", "litdata", "webdataset")]
CHECKPOINTS = ("dcp.save", "dcp.load", "safetensors, save", "safetensors, load")
PANEL_WIDTH, LABEL_WIDTH, BAR_WIDTH, ROW_HEIGHT = 430, 190, 170, 22


def rows(table: str) -> list[list[str]]:
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines() if line.startswith("| ")]


def panels(loaders: str, checkpoints: str) -> dict[str, list[Bar]]:
    found = {}
    parts = re.split(r"(?m)^[\d,]+ samples of (\S+ KB):", loaders)
    for size, table in zip(parts[1::2], parts[2::2]):
        found[f"Samples of {size}, per second"] = [(name, rate) for name, rate, *_ in rows(table) if name in LOADERS]
    for work, system, rate, *_ in rows(checkpoints):
        if work in CHECKPOINTS:
            found.setdefault(f"{work}, MB/s", []).append((system.replace("with TLS", "TorchFS, with TLS"), rate))
    return found


def numbers(cell: str) -> list[float]:
    return [float(number) for number in re.findall(r"[\d.]+", cell.replace(",", ""))]


def panel(title: str, bars: list[Bar]) -> str:
    scale = BAR_WIDTH / max(max(numbers(cell)) for _, cell in bars)
    shapes = [f'<text x="{LABEL_WIDTH}" y="4" font-weight="bold">{escape(title)}</text>']
    for row, (label, cell) in enumerate(bars, 1):
        y, ends = row * ROW_HEIGHT, [round(LABEL_WIDTH + value * scale) for value in numbers(cell)]
        colour = "#e8663d" if label.startswith("TorchFS") else "#a9b1ba"
        shapes.append(
            f'<text x="{LABEL_WIDTH - 8}" y="{y + 4}" text-anchor="end">{escape(label)}</text>'
            f'<path d="M{LABEL_WIDTH} {y}H{ends[0]}" stroke="{colour}" stroke-width="16"/>'
            f'<path d="M{min(ends)} {y}H{max(ends)}" stroke="black"/>'
            f'<text x="{max(ends) + 6}" y="{y + 4}">{cell.split()[0]}</text>'
        )
    return "\n".join(shapes)


def draw(loaders: str, checkpoints: str) -> str:
    """Returns SVG with two panels side by side. Each has a scale of its own, which begins at zero."""
    found, groups, top = list(panels(loaders, checkpoints).items()), [], ROW_HEIGHT
    for first in range(0, len(found), 2):
        pair = found[first : first + 2]
        groups += [f'<g transform="translate({side * PANEL_WIDTH} {top})">{panel(*each)}</g>' for side, each in enumerate(pair)]
        top += (2 + max(len(bars) for _, bars in pair)) * ROW_HEIGHT
    size = f'viewBox="0 0 {2 * PANEL_WIDTH} {top - ROW_HEIGHT}" font-family="sans-serif" font-size="13"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size}><rect width="100%" height="100%" fill="white"/>'
    return "\n".join([head, *groups, "</svg>\n"])
