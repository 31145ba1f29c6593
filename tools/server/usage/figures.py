"""The three figures of a bucket or a folder."""

import functools
import operator
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from ..formatting import format_bytes, plural


class Figures(NamedTuple):
    """Current objects, noncurrent versions and incomplete uploads. Delete markers don't count."""

    current: int = 0
    current_bytes: int = 0
    noncurrent: int = 0
    noncurrent_bytes: int = 0
    uploads: int = 0
    upload_bytes: int = 0

    @classmethod
    def from_json(cls, row: Mapping[str, Any]) -> Figures:
        """Convert the result of as_json(). A figure that the client may not know counts as 0."""
        return cls._make(row[name] or 0 for name in cls._fields)

    def as_json(self) -> dict[str, Any]:
        """Return the fields of a report."""
        return {"bytes": self.size, **self._asdict()}

    @property
    def size(self) -> int:
        """The bytes of all three kinds."""
        return self.current_bytes + self.noncurrent_bytes + self.upload_bytes

    @property
    def items(self) -> int:
        """The number of all three kinds."""
        return self.current + self.noncurrent + self.uploads

    def plus(self, other: Figures) -> Figures:
        """Return the sum of each field."""
        return Figures(*map(operator.add, self, other))

    def describe(self) -> str:
        """Return the kinds that are not empty, such as "1.5 MiB in 2 noncurrent versions"."""
        kinds = (
            (self.current_bytes, self.current, "current object"),
            (self.noncurrent_bytes, self.noncurrent, "noncurrent version"),
            (self.upload_bytes, self.uploads, "incomplete upload"),
        )
        texts = [
            f"{format_bytes(size)} in {plural(number, noun)}"
            for size, number, noun in kinds
            if size or number
        ]
        return ", ".join(texts) or "nothing"


NOTHING = Figures()


def total_of(rows: Iterable[Figures]) -> Figures:
    """Return the sum of each field."""
    return functools.reduce(Figures.plus, rows, NOTHING)
