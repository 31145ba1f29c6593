"""What all commands do with arguments that they don't know."""

import pytest

import zs3
from zs3_tools.program.commands import BUNDLED_COMMANDS, run_command

# What a command needs before it looks at its other arguments.
REQUIRED = {
    "backup": ["backups"],
    "convert": ["old", "new"],
    "import-minio": ["volume", "data"],
    "quota": ["photos"],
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


@pytest.mark.parametrize("command", BUNDLED_COMMANDS)
def test_a_short_option_is_named_without_its_secret(command, capsys):
    message = error_of(capsys, command, "-xhunter2")
    assert "-x" in message and "hunter2" not in message


@pytest.mark.parametrize("command", BUNDLED_COMMANDS)
def test_an_option_with_its_value_in_one_argument_is_no_path(command, tmp_path, capsys):
    message = error_of(capsys, command, "--secret hunter2")  # as in a container's list of arguments
    assert "--secret and its value must be separate" in message and "hunter2" not in message
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("option", ["--data-dir", " --data-dir", "\t --data-dir", "-address"])
@pytest.mark.parametrize(("command", "before"), [("server", "data"), ("run", "--")])
def test_a_later_option_in_any_spelling_must_be_separate_too(command, before, option, capsys):
    with pytest.raises(SystemExit):
        run_command(command, [before, f"{option} hunter2"])
    message = capsys.readouterr().err
    assert f"{option.strip()} and its value must be" in message and "hunter2" not in message


def test_a_path_can_contain_two_hyphens_and_a_space(tmp_path):
    zs3.start(data_dir=tmp_path / "photos--old copy").stop()
    assert run_command("verify", ["photos--old copy"]) == 0


def test_a_path_can_begin_with_a_hyphen_and_a_digit(tmp_path):
    zs3.start(data_dir=tmp_path / "-1 copy").stop()
    assert run_command("verify", ["-1 copy"]) == 0


def test_a_path_with_a_space_can_follow_an_equals_sign(tmp_path):
    zs3.start(data_dir=tmp_path / "My Data").stop()
    assert run_command("verify", ["--data-dir=My Data"]) == 0


def test_a_surplus_path_is_named_in_full(capsys):
    assert "unrecognized argument: /mnt/My Disk" in error_of(capsys, "backup", "/mnt/My Disk")


def test_credentials_without_an_option_are_not_shown(capsys):
    message = error_of(capsys, "backup", "admin:bob:hunter2")
    assert "unrecognized argument" in message and "hunter2" not in message
