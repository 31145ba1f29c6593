"""The progress line of each step of a conversion."""

from ...server.formatting import format_bytes, plural
from .._integrity.tally import PROGRESS_SECONDS, Tally


class Step(Tally):
    """The running totals of a step, such as "copying", which counts a `unit`, such as "file"."""

    def __init__(self, name: str, unit: str, total: int = 0) -> None:
        super().__init__(0, [], PROGRESS_SECONDS)
        self._name = name
        self._unit = unit
        self._total = total  # or 0 if it is unknown

    def _describe_progress(self, seconds: float) -> str:
        done = self.counts.total()
        line = f"{self._name}: {plural(done, self._unit)}"
        if self._total:
            line = f"{self._name}: {done:,} of {plural(self._total, self._unit)}"
        if self._bytes_read:
            rate = format_bytes(self._bytes_read / seconds)
            line += f", {format_bytes(self._bytes_read)} at {rate}/s"
        return line
