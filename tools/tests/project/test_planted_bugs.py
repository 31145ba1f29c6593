"""The table of guarantees fits the manual and the code. .ci/run also plants its bugs."""

import re

import pytest

from planted_bugs import rows
from planted_bugs.table import TABLE
from support.docs import read
from support.servers import HERE


def test_the_table_has_each_guarantee_of_the_manual():
    section = read("docs/reference/guarantees.md")
    promised = re.findall(r"(?m)^(\d+\. )\*\*(.+?)[.,]\*\*", section.split("\n#")[0])
    assert list(map("".join, promised)) == [title for title in TABLE if title[0].isdigit()]


def test_each_row_fits_the_code():
    if problems := rows.outdated(rows.ROWS):
        pytest.fail(f"Update these rows:\n{problems}", pytrace=False)


def test_an_outdated_row_is_reported_with_its_line_and_the_closest_text():
    row = rows.ROWS[0]
    assert row.function.split(":")[1] in rows.outdated([row._replace(function="zs3.py:gone")])
    assert row.right in rows.outdated([row._replace(right=row.right[:-1] + "?")])
    report = rows.outdated([row._replace(test=row.test.replace("/", "/gone/"))])
    assert row.test in report
    file, line = report.split(":")[:2]
    assert row.rule in (HERE / file).read_text(encoding="utf-8").splitlines()[int(line) - 1]
