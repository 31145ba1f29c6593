"""Count what has been checked, tell findings from named limits, and keep the evidence."""

import shutil
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Collection
from pathlib import Path

from cuts_check.disks import IMAGES
from isolation import SCRATCH, run
from nas_check.comparison import Problem

KEPT_FINDINGS = 10  # each takes up to a few hundred megabytes
SHOWN_LINES = 12
LOGS = SCRATCH / "logs"


class Tally:
    def __init__(self, name: str, limits: Collection[str], evidence: Path) -> None:
        self.name = name
        self.counts = Counter[str]()
        self.limits = Counter(dict.fromkeys(limits, 0))
        self.findings = Counter[str]()
        self.unsaved: list[Problem] = []  # the findings since the last call of keep_evidence()
        self._evidence = evidence
        self._kept = 0
        self._began = time.monotonic()

    def report(self, problem: Problem) -> None:
        if problem.kind in self.limits:
            self.limits[problem.kind] += 1
            return
        self.findings[problem.kind] += 1
        self.unsaved.append(problem)
        if len(self.unsaved) <= 3:
            lines = str(problem).splitlines()[:SHOWN_LINES]
            print(f"FINDING {self.name}, cut {self.counts['cuts']}:", "\n".join(lines))

    def keep_evidence(self) -> None:
        """Save the new findings, the images, the servers' logs and the kernel's messages."""
        problems, self.unsaved = self.unsaved, []
        if not problems or self._kept >= KEPT_FINDINGS:
            return
        self._kept += 1
        self._evidence.mkdir(parents=True, exist_ok=True)
        prefix = f"{self.name.replace(' ', '-')}-cut-{self.counts['cuts']}-"
        directory = Path(tempfile.mkdtemp(prefix=prefix, dir=self._evidence))
        (directory / "findings.txt").write_text("".join(f"{each}\n\n" for each in problems))
        with open(directory / "kernel.txt", "wb") as file:
            subprocess.run(["dmesg"], check=False, stdout=file, stderr=file)
        shutil.copytree(LOGS, directory, dirs_exist_ok=True)
        for image in IMAGES.glob("*-cut.img"):
            run("cp", "--sparse=always", image, directory)
        print(f"{self.name}: the evidence is in {directory}")

    def progress(self) -> str:
        return (
            f"{self.name}: {self.counts['checked cuts']} cuts checked,"
            f" {self.counts['acknowledged changes']} acknowledged changes,"
            f" {self.findings.total()} findings, {self.limits.total()} named limits"
            f" ({time.monotonic() - self._began:.0f} s)"
        )

    def details(self) -> str:
        groups = {"": self.counts, "named limit: ": self.limits, "FINDING: ": self.findings}
        return "\n".join(
            f"{count:10}  {label}{name}"
            for label, counts in groups.items()
            for name, count in sorted(counts.items())
        )
