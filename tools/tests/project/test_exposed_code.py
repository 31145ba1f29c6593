"""tools/dev/exposed_code.py has a stage for all the code that it sees strangers run."""

import inspect
import re
import sys

import coverage
import pytest

import exposed_code
from exposed_code import SECURITY_PAGE, SERVERS, STAGES, UNNAMED, by_stage, stage_of
from support.docs import read

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="does not apply: no named pipes")


def test_the_stages_name_only_real_sections_and_files_and_each_of_them_once():
    sections = [number for stage in STAGES.values() for number in stage.sections]
    paths = [path for stage in STAGES.values() for path in stage.paths.split()]
    assert len({*sections, *paths}) == len(sections) + len(paths)
    assert max(sections) <= len(exposed_code.BANNER.findall(read("zs3.py")))
    tools = exposed_code.ROOT / "tools"
    assert [
        path for path in paths if not ((tools / path).is_dir() or (tools / f"{path}.py").exists())
    ] == []


def test_a_function_is_written_out_whole_unless_it_ran_only_during_the_start(tmp_path):
    path = exposed_code.__file__
    source, first = inspect.getsourcelines(by_stage)
    at_start, first_at_start = inspect.getsourcelines(stage_of)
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
def test_strangers_reach_only_the_code_that_the_stages_name(kind, tmp_path):
    functions, _ = exposed_code.measure(kind, tmp_path)
    groups = by_stage(functions)
    unnamed = {(each.file, each.section) for each in groups.get(UNNAMED, [])}
    assert not unnamed, "add these to STAGES in tools/dev/exposed_code.py"
    assert groups.keys() >= STAGES.keys() - {"Extensions", "Operation", "Decision"}

    # Each function at which an auditor is told to begin is in the output.
    beginnings = {name for stage in STAGES.values() for name in stage.beginnings.split()}
    assert beginnings - {each.name for each in functions} == set()

    # The file has the stages in order, and each line that ran.
    lines = list(exposed_code.render(kind, functions))
    assert re.findall("========== (.+) ==========", "\n".join(lines)) == [*groups]
    assert sum(line.startswith(">") for line in lines) == sum(len(each.ran) for each in functions)

    shown = re.search(rf"{kind}\.txt.*?([\d,]+) lines", read(SECURITY_PAGE))[1]
    measured = exposed_code.count_lines(functions)
    assert int(shown.replace(",", "")) == pytest.approx(measured, rel=0.1)
