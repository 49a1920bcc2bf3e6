#!/usr/bin/env python3
"""Draws docs/performance.svg from the tables of docs/performance.md.

Each bar is the ratio of Tenure's throughput to etcd's, with one member.
"""

import math
import re
from html import escape
from pathlib import Path

DOCS = Path(__file__).resolve().parent.parent / "docs"

WIDTH = 760
ROW_HEIGHT = 26
HEADER_HEIGHT = 64
# Position of the ratio 1, and the length of a bar for each doubling of the ratio.
ORIGIN = 380
DOUBLING = 58


def read_table(page: str, heading: str) -> list[dict[str, str]]:
    """Returns the rows of the first table after a heading, as maps from column names to cells."""
    section = page.split(f"# {heading}\n\n", 1)[1]
    table = next(block for block in section.split("\n\n") if block.startswith("|"))

    names, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    return [dict(zip(names, row, strict=True)) for row in rows]


def read_ratios(page: str) -> dict[str, float]:
    """Returns the ratio to etcd of each workload with one member."""
    ratios = {}
    for row in read_table(page, "Locks through the Go libraries"):
        if row["members"] == "1":
            ratios[f"locks: {row['workload']}"] = float(re.split(r"[()]", row["etcd"])[1])

    for row in read_table(page, "One member"):
        ratios[row["workload"]] = float(row["ratio"])
    return ratios


def draw_bar(top: int, workload: str, ratio: float) -> str:
    """Draws one bar, which extends to the left of the origin for a ratio below 1."""
    end = ORIGIN + round(DOUBLING * math.log2(ratio))
    baseline = top + 14
    return (
        f'<text x="{ORIGIN - DOUBLING}" y="{baseline}" text-anchor="end">{escape(workload)}</text>'
        f'<rect x="{min(ORIGIN, end)}" y="{top}" width="{abs(end - ORIGIN)}" height="18" fill="#2563a8"/>'
        f'<text x="{max(ORIGIN, end) + 6}" y="{baseline}">{ratio:.2f}</text>'
    )


def draw_chart(ratios: dict[str, float]) -> str:
    """Draws the chart on a white background, so that it is also readable on dark pages."""
    height = HEADER_HEIGHT + ROW_HEIGHT * len(ratios) + 10
    bars = [
        draw_bar(HEADER_HEIGHT + ROW_HEIGHT * index, workload, ratio)
        for index, (workload, ratio) in enumerate(ratios.items())
    ]

    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
        'font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        '<text x="16" y="26" font-size="15" font-weight="bold">'
        "Throughput relative to etcd, one member (logarithmic scale)</text>",
        f'<text x="{ORIGIN}" y="{HEADER_HEIGHT - 12}" text-anchor="middle">etcd = 1</text>',
        f'<path d="M{ORIGIN} {HEADER_HEIGHT - 6}V{height - 10}" stroke="black"/>',
        *bars,
        "</svg>\n",
    ]
    return "\n".join(lines)


if __name__ == "__main__":
    page = (DOCS / "performance.md").read_text(encoding="utf-8")
    (DOCS / "performance.svg").write_text(draw_chart(read_ratios(page)), encoding="utf-8")
