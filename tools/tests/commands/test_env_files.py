"""`zs3 users add --env-file` reads files as people save them."""

import contextlib
import os
import string
import subprocess

import pytest

import zs3
from support.client import Client
from support.mirror_site import run_command
from zs3_tools.commands import users
from zs3_tools.commands._command_line.env_file import SECRET_KEY, EnvFileError, read_secret


def write(path, lines, encoding="utf-8"):
    text = f"{lines}\nAWS_ACCESS_KEY_ID=app\n".replace("NAME", SECRET_KEY)
    path.write_bytes(text.encode(encoding))
    return str(path)


def add(path, secret="chosen-secret"):
    """Run the command, check that the secret key works exactly if it succeeds, and return both
    the exit status and the output."""
    with zs3.start(extension="users", acl="admin:root:root-secret") as server:
        port = int(server.url.rpartition(":")[2])
        options = f"--env-file={path}", f"--port={port}", "--acl=admin:root:root-secret"
        status, output = run_command(users, "add", "app", "--bucket=photos", *options)
        with contextlib.closing(Client([port], "photos", ("user", "app", secret))) as app:
            assert app.put("k").status == (403 if status else 200)
    assert "chosen" not in output.replace(path, "")
    return status, output


@pytest.mark.parametrize(
    ("line", "secret"),
    [
        ('NAME="chosen-secret"', "chosen-secret"),
        ("NAME='chosen$secret'", "chosen$secret"),
        ("NAME='chosen-secret';", "chosen-secret"),
        ("NAME = chosen-secret ", "chosen-secret"),
        ("NAME=chosen-secret # it's new", "chosen-secret"),
        ("NAME=#chosen#secret", "#chosen#secret"),
        ("NAME=chosen;secret", "chosen;secret"),
        ("NAME=~/chosen-secret", "~/chosen-secret"),
    ],
)
def test_a_clear_value_works_with_one_warning(tmp_path, line, secret):
    status, output = add(write(tmp_path / "app.env", line), secret)
    assert status == 0 and output.count(f"may misread {SECRET_KEY}") == 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_from_a_windows_editor_works(tmp_path, encoding):
    assert add(write(tmp_path / "app.env", "export NAME=chosen-secret\r", encoding))[0] == 0


@pytest.mark.parametrize(
    "other", ["A=Bob's", "A=C:\\", "; Bob's", 'A="x\ny"', "# Café", "export NAME", "NAME_2=$B"]
)
def test_other_lines_do_not_matter(tmp_path, other):
    lines = f'NAME="$OVERRIDDEN"\n{other}\nNAME=chosen-secret\n{other}'
    status, output = add(write(tmp_path / "app.env", lines, "latin-1"))
    assert status == 0 and "WARNING" not in output


@pytest.mark.parametrize(
    ("line", "encoding", "explanation"),
    [
        ("NAME=chosen-secret;", "utf-8", "semicolons"),
        ("NAME=chosen secret", "utf-8", "spaces"),
        ("NAME='chosen-secret", "utf-8", "quotes"),
        ('NAME="$chosen_secret"', "utf-8", "special characters"),
        ("NAME=chosen-secret\\", "utf-8", "special characters"),
        ("NAME=  #chosen-later", "utf-8", "does not set"),
        ("NAME=chosen-café", "latin-1", "UTF-8"),
    ],
)
def test_an_unclear_value_is_rejected_for_its_cause(tmp_path, line, encoding, explanation):
    status, output = add(write(tmp_path / "app.env", f"NAME=chosen-secret\n{line}", encoding))
    assert status == 1 and explanation in output


@pytest.mark.skipif(os.name != "posix", reason="it needs sh")
def test_sh_and_docker_agree_about_every_value_that_gets_no_warning(tmp_path, capsys):
    marks = string.punctuation + "é"
    forms = "{0}/abc", "abc{0}def", "abc{0}", "a:{0}", "{0}a{0}"
    quiet = []
    for number, secret in enumerate(form.format(mark) for mark in marks for form in forms):
        with contextlib.suppress(EnvFileError):
            found = read_secret(write(tmp_path / f"{number}.env", f"NAME={secret}"), "app")
            if f"/{number}.env" not in capsys.readouterr().err:
                assert found == secret  # Docker takes the text as it is
                quiet.append(secret)
    script = "".join(f'VALUE={secret}\nprintf "%s\\n" "$VALUE"\n' for secret in quiet)
    printed = subprocess.run(["sh"], input=script.encode(), capture_output=True, check=True).stdout
    assert printed.decode().splitlines() == quiet
    assert {f"abc{mark}def" for mark in "+/=-_.,:@%!*^"} <= {*quiet}
