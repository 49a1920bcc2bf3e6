#!/usr/bin/env python3
"""Draws docs/reference/performance.svg from the tables of docs/reference/performance.md.

Each bar is the factor by which Tenure is better than another system. Below 1, it is worse.
"""

import math
import re
from html import escape
from pathlib import Path

DOCS = Path(__file__).resolve().parent.parent / "docs/reference"

WIDTH = 760
ROW_HEIGHT = 24
HEADER_HEIGHT = 40
# Position of the factor 1, and the length of a bar for each doubling of the factor.
ORIGIN = 470
DOUBLING = 50
AHEAD = "#2563a8"
BEHIND = "#c2571a"


def read_table(page: str, heading: str) -> list[dict[str, str]]:
    """Returns the rows of the first table after a heading, as maps from column names to cells."""
    section = page.split(f"# {heading}\n\n", 1)[1]
    table = next(block for block in section.split("\n\n") if block.startswith("|"))

    names, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    return [dict(zip(names, row, strict=True)) for row in rows]


def read_ratios(page: str, heading: str) -> dict[str, float]:
    """Returns a table's ratio to etcd for each workload."""
    return {row["workload"]: float(row["ratio"]) for row in read_table(page, heading)}


def read_lock_ratios(page: str, heading: str) -> dict[str, float]:
    """Returns the ratio to each other system in the first row of a table of locks."""
    cells = read_table(page, heading)[0].items()
    return {system: float(ratio[1]) for system, cell in cells if (ratio := re.search(r"\((.*)\)", cell))}


def read_groups(page: str) -> dict[str, dict[str, float]]:
    """Returns the factors of the chart, by the title of their group."""
    costs = read_ratios(page, "Catching up") | read_ratios(page, "Heavy jobs")
    return {
        "Locks of 64 clients, three members": read_lock_ratios(page, "Locks on three members"),
        "Locks of 64 clients, one member": read_lock_ratios(page, "Locks on one member"),
        "Throughput beside etcd, three members": read_ratios(page, "Three members"),
        "Throughput beside etcd, one member": read_ratios(page, "One member")
        | read_ratios(page, "A sustained load"),
        "Time and memory beside etcd": {workload: 1 / ratio for workload, ratio in costs.items()},
    }


def draw_bar(top: int, label: str, factor: float) -> str:
    """Draws one bar, which extends to the left of the origin for a factor below 1."""
    end = ORIGIN + round(DOUBLING * math.log2(factor))
    colour = AHEAD if factor >= 1 else BEHIND
    baseline = top + 13
    return (
        f'<text x="32" y="{baseline}">{escape(label)}</text>'
        f'<rect x="{min(ORIGIN, end)}" y="{top}" width="{abs(end - ORIGIN)}" height="17" fill="{colour}"/>'
        f'<text x="{max(ORIGIN, end) + 6}" y="{baseline}">{factor:.2f}</text>'
    )


def draw_chart(groups: dict[str, dict[str, float]]) -> str:
    """Draws the chart on a white background, so that it is also readable on dark pages."""
    rows = []
    top = HEADER_HEIGHT
    for title, factors in groups.items():
        rows.append(f'<text x="16" y="{top + 15}" font-weight="bold">{escape(title)}</text>')
        for label, factor in factors.items():
            top += ROW_HEIGHT
            rows.append(draw_bar(top, label, factor))
        top += ROW_HEIGHT + 6

    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{top + 10}" '
        'font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        '<text x="16" y="26" font-size="15" font-weight="bold">Factors, on a logarithmic scale</text>',
        f'<text x="{ORIGIN - 8}" y="26" text-anchor="end" fill="{BEHIND}">Tenure is behind</text>',
        f'<text x="{ORIGIN + 8}" y="26" fill="{AHEAD}">Tenure is ahead</text>',
        f'<path d="M{ORIGIN} 12V{top}" stroke="black"/>',
        *rows,
        "</svg>\n",
    ]
    return "\n".join(lines)


if __name__ == "__main__":
    page = (DOCS / "performance.md").read_text(encoding="utf-8")
    (DOCS / "performance.svg").write_text(draw_chart(read_groups(page)), encoding="utf-8")
