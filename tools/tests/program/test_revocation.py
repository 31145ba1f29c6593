"""A key whose line is gone stops working, and nothing else brings back the default credentials."""

import contextlib
import functools
import sys
import time

import pytest

from support.servers import CHANGED, Server, lone_server, run_zs3, wait_until

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no lone server")

QUICKLY = "zs3.WATCH_SECONDS = 0.02; zs3.SETTLE_SECONDS = 0.1"  # for the lone file
STARTS = {
    "lone": functools.partial(lone_server, change=QUICKLY),
    "full": functools.partial(
        Server,
        "--workers=1",
        prelude=CHANGED.format("patch_names(WATCH_SECONDS=0.02, SETTLE_SECONDS=0.1)"),
    ),
}
NAMES = "ann", "bob", "cat", "dan"
ANN, BOB, CAT = "admin:ann:ann-secret", "writer:bob:bob-secret", "reader:cat:cat-secret"
DAN, TYPO = "writer:dan:dan-secret", "wirter:dan:dan-secret"
BEFORE = f"{ANN}\n{BOB}\n{CAT}\n"
# The new file -> the keys that work afterwards.
EDITS = {
    "a typo elsewhere": (f"{ANN}\n{TYPO}\n{CAT}\n", "ann cat"),
    "commented out": (f"{ANN}\n# {BOB}\n{TYPO}\n{CAT}\n", "ann cat"),
    "a longer secret": (f"{ANN}\n{BOB}2\n{TYPO}\n{CAT}\n", "ann cat"),
    "a sign after its secret": (f"{ANN}\n{BOB}!2\n{TYPO}\n{CAT}\n", "ann cat"),
    "commented out with a semicolon": (f"{ANN}\n; {BOB}\n{CAT}\n", "ann cat"),
    "commented out with slashes": (f"{ANN}\n//{BOB}\n{CAT}\n", "ann cat"),
    "a last comment without a break": (f"{ANN}\n{BOB}\n# cat has left", "ann bob"),
    "spaces after the last break": (f"{ANN}\n{BOB}\n  ", "ann bob"),
    "another key with its secret": (f"{ANN}\nwirter:dan:bob-secret\n{CAT}\n", "ann cat"),
    "an invalid byte elsewhere": (f"{ANN}\n{DAN}\udce9\n{CAT}\n", "ann cat"),
    "a declared key that cannot work": (f"{ANN}\nread-only@b:eve:secret\n{CAT}\n", "ann cat"),
    "no last line break": (f"{ANN}\n{CAT}", "ann cat"),
    "no last line break after an addition": (f"{ANN}\n{DAN}\n{CAT}", "ann cat dan"),
    "the last line replaced, without a break": (f"{ANN}\n{BOB}\n{DAN}", "ann bob"),
    "the last line replaced by a typo": (f"{ANN}\n{BOB}\n{TYPO}", "ann bob"),
    "a typo in its own role": (f"{ANN}\nwirter:bob:bob-secret\n{CAT}\n{DAN}\n", "ann bob cat"),
    "a typo in its own separators": (f"{ANN}\nwriter;bob; bob-secret\n{CAT}\n", "ann bob cat"),
    "the admin replaced": (f"admin:eve:secret\n{BOB}\n{TYPO}\n{CAT}\n", "bob cat"),
    "the admin gone": (f"{CAT}\n", "ann cat"),
    "the admin replaced by the default": (f"admin:eve:minioadmin\n{BOB}\n{CAT}\n", "ann bob cat"),
    "cut inside a secret": (f"{ANN}\n{BOB[:-3]}", "ann bob cat"),
    "cut inside a new line": (f"{ANN}\n{DAN[:9]}", "ann bob cat"),
    "cut after a deletion": (f"{BOB}\n{CAT[:-3]}", "ann bob cat"),
    "cut, with a gap before": (f"{ANN}\n{CAT}\n{DAN[:9]}", "ann cat"),
    "emptied": ("", "ann bob cat"),
    "zeroed by a crash": ("\0" * 7 + f"\n{CAT}\n", "ann bob cat"),
}


def working(server):
    def works(name):
        with contextlib.closing(server.client("", ("", name, f"{name}-secret"))) as s3:
            return s3.service().status == 200

    return " ".join(filter(works, NAMES))


def edit(server, path, text):
    """Replace the file, and wait until the server has loaded or rejected it."""
    before = len(server.lines)
    path.write_text(text, errors="surrogateescape")
    wait_until(lambda: any("credentials" in line for line in server.lines[before:]), seconds=10)


@pytest.fixture(scope="module", params=STARTS)
def served(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("acl") / "acl"
    path.write_text(BEFORE)
    variables = {"ZS3_ACL_FILE": str(path)}
    with STARTS[request.param](
        "--quiet", data=path.parent / "data", environment=variables
    ) as server:
        yield server, path


@pytest.fixture
def server(served):
    """The server, which has just logged that it has loaded BEFORE."""
    server, path = served
    edit(server, path, f"{BEFORE}{DAN}\n")
    wait_until(lambda: working(server) == "ann bob cat dan", seconds=10)
    edit(server, path, BEFORE)
    return server


@pytest.mark.parametrize("name", EDITS)
def test_only_the_keys_whose_lines_are_gone_stop_working(served, server, name):
    text, expected = EDITS[name]
    edit(server, served[1], text)
    wait_until(lambda: working(server) == expected, seconds=5)
    assert "-secret" not in server.log


def test_undoing_an_invalid_edit_brings_its_keys_back(served, server):
    edit(server, served[1], f"{ANN}\n{TYPO}\n")
    edit(server, served[1], BEFORE)
    wait_until(lambda: working(server) == "ann bob cat", seconds=5)


@pytest.mark.parametrize("ending", ["", "\n"])
def test_the_last_entry_of_a_single_line_can_be_deleted(served, server, ending):
    edit(server, served[1], f"{ANN},{BOB},{CAT},{DAN}\n")
    edit(server, served[1], f"{ANN},{BOB},{CAT}{ending}")
    edit(server, served[1], f"{ANN},{BOB}")
    wait_until(lambda: working(server) == "ann bob", seconds=5)
    assert "reloaded" in [line for line in server.lines if "credentials" in line][-1]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows that a file is open")
def test_a_file_that_is_still_open_for_writing_locks_nobody_out(served, server):
    before = len(server.lines)
    with open(served[1], "w") as file:
        time.sleep(0.3)
        print(ANN, file=file, flush=True)
        time.sleep(0.5)  # five times as long as a closed file needs
        assert working(server) == "ann bob cat"
        print(CAT, file=file)
    wait_until(lambda: working(server) == "ann cat")
    assert not any("keeping" in line for line in server.lines[before:])


EMPTY = [
    {"ZS3_ACL_FILE": ""},
    {"MINIO_ROOT_USER": "", "MINIO_ROOT_PASSWORD": ""},
    {"MINIO_ROOT_PASSWORD_FILE": ""},
]


@pytest.mark.parametrize("variables", EMPTY, ids=str)
@pytest.mark.parametrize(
    "start", [Server, functools.partial(Server, command="server"), lone_server]
)
def test_an_empty_variable_does_not_bring_back_the_default_credentials(folder, start, variables):
    with pytest.raises(AssertionError, match=f"{next(iter(variables))} is empty"):
        start(data=folder, environment=variables)
    assert not folder.exists()
    with start(f"--acl={ANN}", data=folder, environment=variables) as server:
        assert working(server) == "ann"


@pytest.mark.parametrize(
    ("command", "variables"),
    [
        ([], {"MINIO_ROOT_USER": "app", "MINIO_ROOT_PASSWORD": ""}),
        (["server"], {"MINIO_ACCESS_KEY": "", "MINIO_SECRET_KEY": ""}),
    ],
)
def test_other_empty_variables_stop_the_start_too(folder, command, variables):
    done = run_zs3(*command, "--port=0", f"--data-dir={folder}", **variables)
    assert done.returncode == 2 and "is empty" in done.stderr


def test_an_empty_variable_beside_real_credentials_stops_nothing(folder):
    variables = {"MINIO_ROOT_USER": "ann", "MINIO_ROOT_PASSWORD": "ann-secret", "ZS3_ACL_FILE": ""}
    with Server(data=folder, environment=variables) as server:
        assert working(server) == "ann"
