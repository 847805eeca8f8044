"""Draws the plots of the project's README from the tables of benches/README.md. `benches/run --write` runs it too."""

from __future__ import annotations

import re
from html import escape
from pathlib import Path

from options import SYSTEMS

# The label of a bar, and its cell of the table: a median, and its range if there is one.
Bar = tuple[str, str]
LOADERS = [SYSTEMS[name] for name in ("torchfs", "rust", "window", "tls", "litdata", "webdataset")]
CHECKPOINTS = ("dcp.save", "dcp.load", "safetensors, save", "safetensors, load")
PANEL_WIDTH, LABEL_WIDTH, BAR_WIDTH, ROW_HEIGHT = 430, 190, 170, 22
ORANGE, GREY = "#e8663d", "#a9b1ba"
DLIO_SHAPES = {"retinanet": "RetinaNet", "cosmoflow": "CosmoFlow", "resnet50": "ResNet-50"}
DLIO_SYSTEMS = {"mount": "TorchFS, not announced", "mount + schedule": "TorchFS, announced", "disk": "local disk"}
BENCHES = Path(__file__).resolve().parents[1]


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
        colour = ORANGE if label.startswith("TorchFS") else GREY
        shapes.append(
            f'<text x="{LABEL_WIDTH - 8}" y="{y + 4}" text-anchor="end">{escape(label)}</text>'
            f'<path d="M{LABEL_WIDTH} {y}H{ends[0]}" stroke="{colour}" stroke-width="16"/>'
            f'<path d="M{min(ends)} {y}H{max(ends)}" stroke="black"/>'
            f'<text x="{max(ends) + 6}" y="{y + 4}">{cell.split()[0]}</text>'
        )
    return "\n".join(shapes)


def peers(loaders: str, checkpoints: str) -> str:
    """Returns SVG with two panels side by side. Each has a scale of its own, which begins at zero."""
    found, groups, top = list(panels(loaders, checkpoints).items()), [], ROW_HEIGHT
    for first in range(0, len(found), 2):
        pair = found[first : first + 2]
        groups += [f'<g transform="translate({side * PANEL_WIDTH} {top})">{panel(*each)}</g>' for side, each in enumerate(pair)]
        top += (2 + max(len(bars) for _, bars in pair)) * ROW_HEIGHT
    return svg(groups, top - ROW_HEIGHT)


def accelerator(dlio: str) -> str:
    """Returns SVG with the utilisation in the first epoch, for each shape. All bars have a scale from 0 to 100 %."""
    header, *body = rows(dlio)
    first_epoch = header.index("AU %")
    percents = {(row[0], row[1]): float(row[first_epoch]) for row in body if row[2:4] == ["emulated", "1"]}
    title = "Accelerator utilisation in a cold epoch (DLIO, emulated accelerator)"
    elements = [f'<text x="{LABEL_WIDTH}" y="{ROW_HEIGHT}" font-weight="bold">{title}</text>']
    step = (2 * PANEL_WIDTH - LABEL_WIDTH) // len(DLIO_SHAPES)
    lefts = {shape: LABEL_WIDTH + column * step for column, shape in enumerate(DLIO_SHAPES)}
    elements += [f'<text x="{x}" y="{2 * ROW_HEIGHT + 4}">{DLIO_SHAPES[shape]}</text>' for shape, x in lefts.items()]

    for line, (system, label) in enumerate(DLIO_SYSTEMS.items(), 3):
        y = line * ROW_HEIGHT
        colour = ORANGE if "schedule" in system else GREY
        elements.append(f'<text x="{LABEL_WIDTH - 8}" y="{y + 4}" text-anchor="end">{label}</text>')
        for shape, x in lefts.items():
            percent = percents[shape, system]
            elements.append(
                f'<path d="M{x} {y}h{BAR_WIDTH}" stroke="#eef0f2" stroke-width="16"/>'
                f'<path d="M{x} {y}h{round(BAR_WIDTH * percent / 100)}" stroke="{colour}" stroke-width="16"/>'
                f'<text x="{x + 5}" y="{y + 5}">{percent} %</text>'
            )
    return svg(elements, (3 + len(DLIO_SYSTEMS)) * ROW_HEIGHT)


def svg(elements: list[str], height: int) -> str:
    size = f'viewBox="0 0 {2 * PANEL_WIDTH} {height}" font-family="sans-serif" font-size="13"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size}><rect width="100%" height="100%" fill="white"/>'
    return "\n".join([head, *elements, "</svg>\n"])


def write_figures() -> None:
    """A figure stays as it is while one of its sections has failed."""
    results = (BENCHES / "README.md").read_text()
    found = re.findall(r"(?s)<!-- begin (\w+) -->(.*?)<!-- end \1 -->", results)
    tables = {name: text for name, text in found if "This section failed" not in text}
    if "loaders" in tables and "checkpoints" in tables:
        (BENCHES / "figures/peers.svg").write_text(peers(tables["loaders"], tables["checkpoints"]))
    if "dlio" in tables:
        (BENCHES / "figures/accelerator.svg").write_text(accelerator(tables["dlio"]))


if __name__ == "__main__":
    write_figures()
