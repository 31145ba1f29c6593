"""Runs zs3's commands that start servers."""

from support.servers import Program, program

# Like `python zs3.py`, which would compile the file each time.
ZS3 = program("import zs3; sys.argv[0] = zs3.__file__; zs3.exit_with(zs3.main())")


def started(*command: str, **variables: str) -> Program:
    """Start a command exactly as it is given, and wait until it logs a URL."""
    running = Program()
    running.launch(command, variables)
    running.wait_until_listening(120)  # it may import or restore a directory first
    return running
