"""Runs a command as if nothing stood between it and its caller: signals in, exit status out."""

import contextlib
import errno
import os
import shutil
import signal
import subprocess
import sys
import time

if sys.platform == "win32":  # the console sends Ctrl+C to the command too

    def hold_signals() -> None:
        """Do nothing, because Windows has no signals to pass on."""

    def wait_for_stop() -> None:
        """Wait for Ctrl+C."""
        with contextlib.suppress(KeyboardInterrupt):
            while True:
                time.sleep(60)

    def run(command: list[str], environment: dict[str, str]) -> int:
        """Run a command, and return its exit status. Raises OSError if it cannot be started."""
        if not (program := shutil.which(command[0])):  # finds npm.cmd for npm
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        signal.signal(signal.SIGINT, lambda *_: None)
        return subprocess.call([program, *command[1:]], env=environment)

else:
    FROM_KEYBOARD = {signal.SIGINT, signal.SIGQUIT}
    STOPPING = {*FROM_KEYBOARD, signal.SIGTERM, signal.SIGHUP}
    PASSED_ON = {*STOPPING, signal.SIGUSR1, signal.SIGUSR2}
    AWAITED = {*PASSED_ON, signal.SIGCHLD}
    IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)

    def hold_signals() -> None:
        """Keep signals pending until they are awaited. Call this before any thread starts."""
        signal.signal(signal.SIGCHLD, lambda *_: None)  # sigwait and waitpid fail if it is ignored
        signal.pthread_sigmask(signal.SIG_BLOCK, AWAITED)

    def wait_for_stop() -> None:
        """Wait for a signal that stops the server. Under nohup, SIGHUP does not."""
        has_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
        signal.sigwait(STOPPING - {signal.SIGHUP} if has_nohup else STOPPING)

    def is_in_foreground() -> bool:
        """Return whether this process's group gets the signals of a terminal's keyboard."""
        with contextlib.suppress(OSError), open("/dev/tty", "rb", 0) as terminal:  # there is none
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
        return False

    def next_signal() -> tuple[int, bool]:
        """Wait for a signal. Return it, and whether the keyboard sent it to the whole group."""
        if hasattr(signal, "sigwaitinfo"):
            info = signal.sigwaitinfo(AWAITED)
            is_from_kernel = info.si_code > 0
            return info.si_signo, info.si_signo in FROM_KEYBOARD and is_from_kernel
        number = signal.sigwait(AWAITED)  # macOS does not name the sender
        return number, number in FROM_KEYBOARD and is_in_foreground()

    def run(command: list[str], environment: dict[str, str]) -> int:
        """Run a command, and return its exit status. Raises OSError if it cannot be started."""
        pid = os.posix_spawnp(
            command[0], command, environment, setsigmask=(), setsigdef=IGNORED_BY_PYTHON
        )
        while True:
            number, is_from_keyboard = next_signal()
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                code = os.waitstatus_to_exitcode(status)
                return 128 - code if code < 0 else code  # as a shell reports a signal
            # Many test runners take a second Ctrl+C as an order to skip their cleanup.
            if number in PASSED_ON and not is_from_keyboard:
                with contextlib.suppress(PermissionError):  # the command runs as another user
                    os.kill(pid, number)
