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


@pytest.mark.parametrize("command", BUNDLED_COMMANDS)
def test_a_mistyped_option_is_named_without_its_secret(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    try:
        status = run_command(command, [*REQUIRED.get(command, []), "--acls=admin:bob:hunter2"])
    except SystemExit as stop:
        status = stop.code
    message = "".join(capsys.readouterr())
    assert status == 2 and "--acls" in message and "hunter2" not in message
    assert not list(tmp_path.iterdir())
