#!/usr/bin/env python3
"""Draws docs/reference/performance.svg from the tables of docs/reference/performance.md.

Each bar is labelled with a ratio as its table has it. A high ratio is good for a rate, but bad for
a time or a size, so the bar's side, its colour and a word say which system is ahead.
"""

import math
import re
from dataclasses import dataclass
from html import escape
from pathlib import Path

DOCS = Path(__file__).resolve().parent.parent / "docs/reference"

TITLE = "Tenure's figure divided by the other system's, on a logarithmic scale"
WIDTH = 880
ROW_HEIGHT = 24
HEADER_HEIGHT = 60
# Position of the ratio 1, and the length of a bar for each doubling of the ratio.
ORIGIN = 520
DOUBLING = 50
AHEAD = "#2563a8"
BEHIND = "#c2571a"


@dataclass
class Group:
    """Ratios by their label, under one title."""

    title: str
    ratios: dict[str, float]
    lower_is_better: bool = False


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
    return {
        f"beside {system}": float(ratio[1])
        for system, cell in cells
        if (ratio := re.search(r"\((.*)\)", cell))
    }


def read_groups(page: str) -> list[Group]:
    return [
        Group(
            "Locks per second of 64 clients, three members", read_lock_ratios(page, "Locks on three members")
        ),
        Group("Locks per second of 64 clients, one member", read_lock_ratios(page, "Locks on one member")),
        Group("Operations per second beside etcd, three members", read_ratios(page, "Three members")),
        Group("Operations per second beside etcd, one member", read_ratios(page, "One member")),
        Group(
            "Time and memory beside etcd (lower is better)",
            read_ratios(page, "Where Tenure is not ahead"),
            lower_is_better=True,
        ),
    ]


def draw_bar(top: int, label: str, ratio: float, *, lower_is_better: bool) -> str:
    """Draws one bar, which extends to the left of the origin if Tenure is behind."""
    doublings = -math.log2(ratio) if lower_is_better else math.log2(ratio)
    end = ORIGIN + round(DOUBLING * doublings)
    if doublings > 0:
        colour, verdict = AHEAD, "better"
    elif doublings < 0:
        colour, verdict = BEHIND, "worse"
    else:
        colour, verdict = "black", "equal"

    baseline = top + 13
    position = f'x="{end - 6}" text-anchor="end"' if doublings < 0 else f'x="{end + 6}"'
    return (
        f'<text x="32" y="{baseline}">{escape(label)}</text>'
        f'<rect x="{min(ORIGIN, end)}" y="{top}" width="{abs(end - ORIGIN)}" height="17" fill="{colour}"/>'
        f'<text {position} y="{baseline}" fill="{colour}">{ratio:.2f}, {verdict}</text>'
    )


def draw_chart(groups: list[Group]) -> str:
    """Draws the chart on a white background, so that it is also readable on dark pages."""
    rows = []
    top = HEADER_HEIGHT
    for group in groups:
        rows.append(f'<text x="16" y="{top + 15}" font-weight="bold">{escape(group.title)}</text>')
        for label, ratio in group.ratios.items():
            top += ROW_HEIGHT
            rows.append(draw_bar(top, label, ratio, lower_is_better=group.lower_is_better))
        top += ROW_HEIGHT + 6

    size = f'width="{WIDTH}" height="{top + 10}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        f'<text x="16" y="26" font-size="15" font-weight="bold">{TITLE}</text>',
        f'<text x="{ORIGIN - 8}" y="52" text-anchor="end" fill="{BEHIND}">Tenure is behind</text>',
        f'<text x="{ORIGIN + 8}" y="52" fill="{AHEAD}">Tenure is ahead</text>',
        f'<path d="M{ORIGIN} 40V{top}" stroke="black"/>',
        *rows,
        "</svg>\n",
    ]
    return "\n".join(lines)


if __name__ == "__main__":
    page = (DOCS / "performance.md").read_text(encoding="utf-8")
    (DOCS / "performance.svg").write_text(draw_chart(read_groups(page)), encoding="utf-8")
