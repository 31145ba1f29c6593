"""The security page names all the code that tools/dev/exposed_code.py sees strangers run."""

from __future__ import annotations

import inspect
import re
import sys

import coverage
import pytest

import exposed_code
from exposed_code import SECURITY_PAGE, SERVERS, UNNAMED, by_stage, read_stages
from support.docs import read

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="does not apply: no named pipes")

NEED_A_POLICY = {"open_body", "get_object", "delete_objects"}


def test_the_table_of_stages_names_only_real_sections_and_each_of_them_once():
    named = [title for titles in read_stages().values() for title in titles]
    assert len(named) == len(set(named)) > 0
    assert set(named) <= set(re.findall(r"(?m)^# ===== (.+) =====$", read("zs3.py")))


def test_a_function_is_written_out_whole_unless_it_ran_only_during_the_start(tmp_path):
    path = exposed_code.__file__
    source, first = inspect.getsourcelines(by_stage)
    at_start, first_at_start = inspect.getsourcelines(read_stages)
    data = coverage.CoverageData(tmp_path / "coverage")
    data.add_lines({path: [first_at_start + len(at_start) - 1]})
    data.set_context("requests")
    data.add_lines({path: [first + len(source) - 1]})

    lines = list(exposed_code.render("bare", exposed_code.functions_of_requests(data)))
    data.close()
    assert re.findall(r"(?m)^--- .*: (\w+)", "\n".join(lines)) == ["by_stage"]
    expected = [f"  {line}".rstrip() for line in source[:-1]] + [f"> {source[-1]}".rstrip()]
    assert lines[-len(source) :] == expected


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", SERVERS)
def test_strangers_reach_only_the_sections_that_the_security_page_names(kind, tmp_path):
    functions, _ = exposed_code.measure(kind, tmp_path)
    stages = read_stages()
    groups = by_stage(functions, stages)
    unnamed = {(each.section, each.name) for each in groups.get(UNNAMED, [])}
    assert not unnamed, f"add these sections to the table of stages in {SECURITY_PAGE}"
    assert groups.keys() >= stages.keys()  # the measurement has seen every stage

    # Each function at which the page tells an auditor to begin is in the output.
    table = read(SECURITY_PAGE).partition("| Begin at |")[2].partition("\n\n")[0]
    cells = " ".join(row.split("|")[3] for row in table.splitlines()[2:])
    beginnings = {name for name in re.findall("`(.+?)`", cells) if not name.isupper()}
    missing = beginnings - {each.name for each in functions}
    assert missing == (NEED_A_POLICY if kind == "bare" else set())

    # A page that left a stage out would be noticed.
    others = [*stages][:-1]
    assert by_stage(functions, {stage: stages[stage] for stage in others})[UNNAMED]

    # The file has the stages in order, and each line that ran.
    lines = list(exposed_code.render(kind, functions))
    assert re.findall("========== (.+) ==========", "\n".join(lines)) == [*groups]
    assert sum(line.startswith(">") for line in lines) == sum(len(each.ran) for each in functions)

    shown = re.search(rf"{kind}\.txt.*?([\d,]+)(?: lines| \|)", read(SECURITY_PAGE))[1]
    measured = exposed_code.count_lines(functions)
    assert int(shown.replace(",", "")) == pytest.approx(measured, rel=0.1)
