"""Tell the scripts in .ci why tests were skipped. pyproject.toml loads this file as a plugin.

A skip is expected only if its reason begins with "does not apply: ". Write that if the test would
be meaningless for this client or system, but never if a program, a permission or the git history is
missing. See `step` in .ci/steps."""

import os

# The file that gets a line for each skipped test. Programs that tests start don't inherit this.
REASONS_FILE = os.environ.get("SKIPPED_TESTS")


def pytest_terminal_summary(terminalreporter, config) -> None:
    if not REASONS_FILE or hasattr(config, "workerinput"):
        return
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = [report.longrepr[2].removeprefix("Skipped: ") for report in skipped]
    if skipped and "passed" not in terminalreporter.stats:
        reasons.append("a run of pytest in which no test passed")
    with open(REASONS_FILE, "a", encoding="utf-8", newline="\n") as file:
        file.writelines(" ".join(reason.split()) + "\n" for reason in reasons)
