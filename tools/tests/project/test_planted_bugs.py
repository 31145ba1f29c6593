"""The table of guarantees fits the manual and the code. .ci/platforms plants its bugs."""

import re
import subprocess
import sys

import pytest

from planted_bugs import rows, sources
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


@pytest.mark.slow
def test_each_planted_function_compiles():
    for mutant in map(rows.mutant_of, rows.ROWS):
        if mutant.file.endswith(".py") and not mutant.name.isupper():
            assert sources.function_codes(mutant)


def test_an_outdated_row_is_reported_with_its_line_and_the_closest_text():
    row = rows.ROWS[0]
    assert row.function.split(":")[1] in rows.outdated([row._replace(function="zs3.py:gone")])
    assert row.right in rows.outdated([row._replace(right=row.right[:-1] + "?")])
    report = rows.outdated([row._replace(test=row.test.replace("/", "/gone/"))])
    assert row.test in report
    file, line = report.split(":")[:2]
    assert row.rule in (HERE / file).read_text(encoding="utf-8").splitlines()[int(line) - 1]


@pytest.mark.heavy
def test_only_new_rows_and_rows_with_a_changed_function_or_test_are_selected(tmp_path):
    sources.copy_project(tmp_path)
    git = ["git", "-C", tmp_path, "-c", "user.name=Test", "-c", "user.email=test@example.com"]
    for arguments in ["init"], ["add", "."], ["commit", "--message=Begin"]:
        subprocess.run([*git, *arguments], check=True, capture_output=True)
    by_function, by_test, reworded = (TABLE[title][0] for title in list(TABLE)[1:4])

    def replace(file, old, new):
        path = tmp_path / file
        path.write_text(path.read_text("utf-8").replace(old, new, 1), "utf-8")

    file, name = rows.place_of(by_function)
    replace(file, sources.text_of(file, name), f"{sources.text_of(file, name)[:-1]}  # new\n")
    file, name = rows.test_of(by_test)
    replace(file, f"def {name}", f"def  {name}")
    replace(rows.TABLE_FILE, reworded.rule, "Reworded")
    moved = next(row for row in rows.ROWS if row.function.startswith("tools/server/"))
    file = rows.place_of(moved)[0]
    (tmp_path / file).rename(tmp_path / "tools/server/moved.py")
    table = tmp_path / rows.TABLE_FILE
    table.write_text(table.read_text("utf-8").replace(file, "tools/server/moved.py"), "utf-8")
    program = """if True:
        from planted_bugs import changes, rows
        print(*(at for at, row in enumerate(rows.ROWS) if changes.has_changed(row, "HEAD")))"""
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path / "tools/dev")
    assert [rows.ROWS[int(at)] for at in output.split()] == [
        row
        for row in rows.ROWS
        if row == reworded or row.function == by_function.function or row.test == by_test.test
    ]
