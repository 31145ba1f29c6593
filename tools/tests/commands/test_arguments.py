"""What all commands do with arguments that they don't know."""

import pytest

from zs3_tools.program.commands import BUNDLED_COMMANDS, run_command

# What a command needs before it looks at its other arguments.
REQUIRED = {
    "backup": ["backups"],
    "convert": ["old", "new"],
    "import-minio": ["volume", "data"],
    "restore-backup": ["backups"],
    "users": ["list"],
}


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def error_of(capsys, command, argument):
    """Return the message of a command that must reject an argument."""
    try:
        status = run_command(command, [*REQUIRED.get(command, []), argument])
    except SystemExit as stop:
        status = stop.code
    assert status == 2
    return "".join(capsys.readouterr())


@pytest.mark.parametrize("command", BUNDLED_COMMANDS)
def test_a_mistyped_option_is_named_without_its_secret(command, tmp_path, capsys):
    message = error_of(capsys, command, "--acls=admin:bob:hunter2")
    assert "--acls" in message and "hunter2" not in message
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("command", ["backup", "bundle", "convert", "restore-backup", "users"])
def test_an_option_and_its_secret_in_one_argument_are_told_apart(command, capsys):
    message = error_of(capsys, command, "--secret hunter2")  # as in a container's list of arguments
    assert "--secret" in message and "hunter2" not in message


def test_credentials_without_an_option_are_not_shown(capsys):
    message = error_of(capsys, "backup", "admin:bob:hunter2")
    assert "unrecognized argument" in message and "hunter2" not in message
