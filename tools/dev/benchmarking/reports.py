"""Present the results as text tables, as a Markdown table and as a chart."""

import html
import math
import re
import statistics
from dataclasses import dataclass

from .workloads import Cell

type Results = dict[str, dict[str, list[Cell]]]  # row -> server -> a cell for each round
type Series = list[float]  # a value for each round

TITLES = {
    "rate": "Requests/s, or MB/s for objects of 1 MB or more",
    "median": "Median latency, ms",
    "p99": "99th percentile of latency, ms",
    "cpu": "CPU time of the server per request, ms",
    "peak": "Peak memory of the server, MB",
    "startup": "Startup time, ms",
    "idle": "Idle memory, MB",
    "bytecodes": "Bytecodes",
    "seconds": "Time, s",
}
CHECKS = [  # a row and its value, another row and its value, and the limit of their ratio
    ("LIST 100K c1", "median", "LIST 2K c1", "median", 1.3),
    ("LISTING 1M idle", "seconds", "LISTING 100K idle", "seconds", 12),
    ("LISTING 1M in use", "seconds", "LISTING 100K in use", "seconds", 12),
    ("FOLDERS 1000x100 c1", "median", "FOLDERS 1000x10 c1", "median", 3),
    ("GET 1KB c50", "p99", "GET 1KB c50", "median", 5),
    ("PUT 1KB c50", "p99", "PUT 1KB c50", "median", 5),
    ("PUT 64MB c1", "peak", "PUT 1KB c1", "peak", 1.5),
    ("GET 64MB c1", "peak", "GET 1KB c1", "peak", 1.5),
]

TOLERANCE = 0.05  # a ratio that is worse by more than this is marked
BUSY_FRACTION = 0.9  # a load generator that uses more of a core may have been the bottleneck


def series(results: Results, row: str, server: str, value: str) -> Series:
    cells = results.get(row, {}).get(server, [])
    return [cell[value] for cell in cells if value in cell]


def ratios(left: Series, right: Series) -> list[float]:
    """Return the ratio in each round that measured both values."""
    return [a / b for a, b in zip(left, right, strict=False) if b]


def short(value: float) -> str:
    """Format a number with about three digits: 0.123, 12.3, 1230, 12.3k."""
    if value >= 10_000:
        return f"{value / 1000:.1f}k"
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def spread(values: list[float]) -> float:
    """Return half of the range, as a fraction of the median."""
    return (max(values) - min(values)) / 2 / (statistics.median(values) or 1)


def entry(values: list[float]) -> str:
    return f"{short(statistics.median(values))} ±{spread(values):.0%}" if values else "-"


def ratio_entry(values: list[float], lowest: float = 0, highest: float = math.inf) -> str:
    """Format ratios, with "!" if their median is out of bounds."""
    if values and not lowest <= statistics.median(values) <= highest:
        return entry(values) + "!"
    return entry(values)


def busy_mark(results: Results, row: str, server: str) -> str:
    busy = series(results, row, server, "busy")
    return "*" if busy and statistics.median(busy) > BUSY_FRACTION else ""


def failures(results: Results) -> list[str]:
    """Return a sentence for each row and server with failed requests."""
    sentences = []
    for row, servers in results.items():
        for server in servers:
            if count := sum(series(results, row, server, "failures")):
                sentences.append(f"{row}, {server}: {count:.0f} requests failed and do not count.")
    return sentences


# ===== Text tables =====


def print_table(title: str, headings: list[str], rows: dict[str, list[str]]) -> None:
    """Print the rows that have an entry, or nothing if there are no such rows."""
    lines = [[name, *texts] for name, texts in rows.items() if set(texts) != {"-"}]
    if not lines:
        return
    lines.insert(0, [title, *headings])
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for name, *texts in lines:
        print(name.ljust(widths[0]), *map(str.rjust, texts, widths[1:]), sep="  ")
    print()


def print_values(results: Results, names: list[str], value: str) -> None:
    def text(row: str, name: str) -> str:
        mark = busy_mark(results, row, name) if value == "rate" else ""
        return entry(series(results, row, name, value)) + mark

    print_table(TITLES[value], names, {row: [text(row, name) for name in names] for row in results})


def print_ratios(results: Results, first: str, other: str) -> None:
    def text(row: str, value: str) -> str:
        values = ratios(series(results, row, first, value), series(results, row, other, value))
        if value == "rate":
            return ratio_entry(values, lowest=1 - TOLERANCE)
        return ratio_entry(values, highest=1 + TOLERANCE)

    rows = {row: [text(row, value) for value in TITLES] for row in results}
    print_table(f"{first} / {other}", list(TITLES), rows)


def print_checks(results: Results, names: list[str]) -> None:
    rows = {}
    for row, value, other_row, other_value, limit in CHECKS:
        if row not in results or other_row not in results:
            continue
        texts = []
        for name in names:
            left = series(results, row, name, value)
            right = series(results, other_row, name, other_value)
            texts.append(ratio_entry(ratios(left, right), highest=limit))
        rows[f"{row}, {value} / {other_row}, {other_value}"] = [*texts, str(limit)]
    print_table("Ratios within a server", [*names, "limit"], rows)


def print_report(results: Results, names: list[str]) -> None:
    """Print all values, and compare the first server, or the first cluster, with the others."""
    for value in TITLES:
        print_values(results, names, value)
    clusters = [name for name in names if name.endswith("-cluster")]
    for other in names[1:]:
        print_ratios(results, clusters[0] if other in clusters[1:] else names[0], other)
    print_checks(results, names)


# ===== The summary: a Markdown table and a chart =====


@dataclass
class SummaryRow:
    """A row of the summary. A cluster shares the column of the single server with its name."""

    label: str
    unit: str
    columns: dict[str, Series]
    marks: dict[str, str]

    def medians(self) -> dict[str, float]:
        """Return the median of each column that was measured."""
        return {name: statistics.median(values) for name, values in self.columns.items() if values}


def column_names(names: list[str]) -> list[str]:
    return list(dict.fromkeys(name.removesuffix("-cluster") for name in names))


def describe(row: str) -> str:
    """Spell out the name of a row: "GET 1KB c50" becomes "GET 1 KB, 50 connections"."""
    row = re.sub(r"(\d)([KM]B)", r"\1 \2", row)
    row = re.sub(r"^LIST (\w+)", r"LIST of \1 keys", row)
    row = re.sub(r"^VERSIONS (\w+)", r"LIST of \1 versions", row)
    row = re.sub(r"^RETAINED (\w+ KB)", r"Versioned PUT \1 with a retention", row)
    row = re.sub(r"^REPLACED", "Versioned overwrite", row)
    row = re.sub(r"^MARKER", "DELETE that adds a marker", row)
    row = re.sub(r"^BATCH (\w+)", r"DeleteObjects of \1 versions", row)
    row = re.sub(r"^FOLDERS (\d+)x(\d+)", r"LIST of \1 folders with \2 keys each", row)
    row = re.sub(r"^METADATA", "New metadata for", row)
    row = re.sub(r"^MISS\b", "GET of a missing key", row)
    row = re.sub(r" c1\b", ", 1 connection", row)
    row = re.sub(r" c(\d+)", r", \1 connections", row)
    return re.sub(r" (close|cold|first)$", r" (\1)", row)


def summary_rows(results: Results, names: list[str]) -> list[SummaryRow]:
    """Return the rates, startup times and idle memory of single servers, then of clusters."""
    wanted = []  # (row, value, label, unit)
    for row in results:
        unit = "MB/s" if re.match(r"(GET|PUT) \d+MB", row) else "requests/s"
        wanted.append((row, "rate", describe(row), unit))
    wanted += [
        ("START", "startup", "Startup", "ms"),
        ("START installed", "startup", "Startup of the installed command", "ms"),
        ("START", "idle", "Idle memory", "MB"),
    ]
    rows = []
    for suffix, prefix in (("", ""), ("-cluster", "Three nodes, ")):
        servers = {column: column + suffix for column in column_names(names)}
        for row, value, label, unit in wanted:
            columns = {key: series(results, row, name, value) for key, name in servers.items()}
            marks = {key: busy_mark(results, row, name) for key, name in servers.items()}
            if any(columns.values()):
                rows.append(SummaryRow(prefix + label, unit, columns, marks))
    return rows


def markdown(results: Results, names: list[str]) -> str:
    """Return a table of the medians, and of the first server's ratios to the other servers."""
    first, *others = column_names(names)
    headings = ["Workload", "Unit", first, *others, *(f"{first} / {other}" for other in others)]
    lines = [headings, ["---", "---", *["--:"] * (len(headings) - 2)]]
    widest_spread = 0.0
    for row in summary_rows(results, names):
        line = [row.label, row.unit]
        medians = row.medians()
        for column, numbers in row.columns.items():
            if numbers:
                middle = medians[column]
                text = f"{middle:,.0f}" if middle >= 100 else f"{middle:.1f}"
                line.append(text + row.marks[column].replace("*", r"\*"))
                widest_spread = max(widest_spread, spread(numbers))
            else:
                line.append("")
        for other in others:
            ours = medians.get(first)
            theirs = medians.get(other)
            line.append(f"{ours / theirs:.2f}" if ours and theirs else "")
        lines.append(line)
    table = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    legend = (
        f"Each figure is the median of the rounds, which differed by up to ±{widest_spread:.0%}.\n"
        "For startup time and memory, lower is better. Startup is the time to the first response,\n"
        "and idle memory covers all of a server's processes."
    )
    if "*" in table:
        legend += "\nAn asterisk means that the load generator may have been the bottleneck."
    return f"{table}\n\n{legend}"


CHART_STYLE = """text { font: 12px system-ui, sans-serif; fill: #1f2937 }
.title { font-weight: 600 } .name { text-anchor: end }
.ours { fill: #d97706 } .other { fill: #64748b }"""
PANELS_PER_LINE = 3
PANEL_WIDTH = 320
BAR_WIDTH = 160  # of the longest bar in a panel
LINE_HEIGHT = 18


def panel(row: SummaryRow, x: int, y: int) -> list[str]:
    """Return the SVG elements of one bar chart."""
    better = "higher" if row.unit.endswith("/s") else "lower"
    elements = [
        f'<text class="title" x="{x}" y="{y}">{html.escape(row.label)}</text>',
        f'<text x="{x}" y="{y + 15}">{row.unit}, {better} is better</text>',
    ]
    y += LINE_HEIGHT
    medians = row.medians()
    for name, value in medians.items():
        y += LINE_HEIGHT
        width = BAR_WIDTH * value / (max(medians.values()) or 1)
        kind = "ours" if name.startswith("zs3") else "other"
        elements.append(
            f'<text class="name" x="{x + 82}" y="{y + 3}">{html.escape(name)}</text>'
            f'<rect class="{kind}" x="{x + 88}" y="{y - 8}" width="{width:.1f}" height="14"/>'
            f'<text x="{x + 93 + width:.1f}" y="{y + 3}">{short(value)}{row.marks[name]}</text>'
        )
    return elements


def chart(results: Results, names: list[str], caption: str) -> str:
    """Return an SVG image with a bar chart for each row of the summary."""
    rows = summary_rows(results, names)
    panel_height = LINE_HEIGHT * len(column_names(names)) + 58
    elements = []
    for number, row in enumerate(rows):
        line, position = divmod(number, PANELS_PER_LINE)
        elements += panel(row, x=20 + PANEL_WIDTH * position, y=30 + panel_height * line)
    width = 20 + PANEL_WIDTH * PANELS_PER_LINE
    bottom = 30 + panel_height * math.ceil(len(rows) / PANELS_PER_LINE)
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {bottom + 10}">',
            f'<style>{CHART_STYLE}</style><rect width="100%" height="100%" rx="8" fill="#fff"/>',
            *elements,
            f'<text x="20" y="{bottom - 4}">{html.escape(caption)}</text></svg>\n',
        ]
    )
