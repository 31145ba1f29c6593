"""The documentation agrees with the code: operations, limits, errors, options and examples."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import zs3
import zs3_dist
from support.client import STATUS, Client
from support.servers import HERE, Server

PAGES = [HERE / "README.md", *sorted((HERE / "docs").glob("*.md"))]
README = "\n".join(path.read_text() for path in PAGES if path.exists())
UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}


def table_rows(*titles: str) -> list[list[str]]:
    """The cells of all tables in the documentation whose heads begin with these titles."""
    found = []
    for block in re.findall(r"(?:^\|.*\n)+", README, re.M):
        rows = [[cell.strip() for cell in row.strip("|").split("|")] for row in block.splitlines()]
        if rows[0][: len(titles)] == list(titles):
            found += rows[2:]
    return found


def test_the_documented_operations_are_those_of_the_code() -> None:
    documented = []
    for _, method, resource, narrowed, action, *_ in table_rows("Operation", "Method"):
        subresources = re.search(r"`\?([^`]*)`", narrowed)
        header = re.search("`([^`?]*):`", narrowed)
        names = {*subresources[1].split("&")} if subresources else set()
        names |= {header[1]} if header else set()
        documented.append((method, resource, sorted(names), action))
    assert sorted(documented) == sorted(
        (route.method, route.resource, sorted(route.subresources), f"`s3:{route.action}`")
        for route in zs3.ROUTES.values()
    )


def test_reading_a_missing_configuration_has_the_documented_response(disk: Client) -> None:
    disk.put("k", b"x").ok()
    for _, _, resource, narrowed, _, response in table_rows(
        "Operation", "Method", "Resource", "Sub-resource", "Permission", "Answer"
    ):
        name = narrowed.strip("`?")
        answer = (
            disk.on_bucket("GET", name) if resource == "bucket" else disk.on_key("GET", "k", name)
        )
        words = re.findall("`([^`]+)`", response)
        if answer.status == 200:
            assert words[:1] == [answer.xml.tag]
            assert set(words[1:]) <= {element.text for element in answer.xml}
        else:
            assert [answer.error] == words


def test_the_documented_limits_are_those_of_the_code() -> None:
    modules = {"zs3": zs3, "zs3_dist": zs3_dist}
    names = set()
    for name, value, *_ in table_rows("Limit", "Value"):
        module, _, constant = name.strip("`").rpartition(".")
        number, _, unit = value.partition(" ")
        names.add(constant)
        if modules[module or "zs3"]:
            assert getattr(modules[module or "zs3"], constant) == int(number) * UNITS[unit], name
    assert {name for name in vars(zs3) if re.match("(MAX|MIN)_", name)} <= names


def test_documented_errors_and_options_exist() -> None:
    words = set(re.findall("`([A-Z][A-Za-z0-9]+)`", README))
    assert words & set(STATUS) <= set(zs3.ERRORS)
    others = re.compile(  # lines with options of other programs
        "aws|CLI|benchmark|curl|docker|container|`init: |--workloads|entryPoints|`mc "
    )
    ours = [line for line in README.splitlines() if not others.search(line)]
    commands = "\n".join(line for line in ours if "python3 zs3.py" in line)
    flags = {*re.findall("`--([a-z-]+)", "\n".join(ours)), *re.findall(" --([a-z-]+)", commands)}
    tools = "".join((HERE / "tools" / name).read_text() for name in ("trim.py", "from_minio.py"))
    flags -= set(re.findall('"--([a-z-]+)"', tools))
    extensions = "".join(path.read_text() for path in (HERE / "tools/extensions").glob("*.py"))
    options = {*re.findall(r'Option\(\s*"(.+?)"', extensions), *(each.name for each in zs3.OPTIONS)}
    aliases = {name.lstrip("-") for names in zs3.ALIASES.values() for name in names}
    assert flags <= options | aliases | {"help", "version"}
    variables = {"ZS3_" + name.upper().replace("-", "_") for name in options}
    named = {name.removesuffix("_FILE") for name in re.findall("ZS3_[A-Z_]+", README)}
    assert named <= variables | {"ZS3_"}


def test_the_boto3_example_of_the_readme_runs_twice(
    folder: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    code = re.findall(r"```python\n(.*?)```", README, re.S)[0]
    monkeypatch.chdir(HERE)
    with Server("--bucket=photos", data=folder) as server:
        for _ in range(2):
            exec(
                compile(
                    code.replace("localhost:9000", f"127.0.0.1:{server.port}"), "README.md", "exec"
                ),
                {},
            )
    assert capsys.readouterr().out.strip()
    assert [path for path in (folder / "photos").rglob("*") if path.is_file()]
