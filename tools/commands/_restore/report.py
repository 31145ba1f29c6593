"""Count and print what `zs3 restore` does, and what it leaves out."""

import enum
import threading
from collections import Counter

from ...program.progress import ProgressLine
from ...server.formatting import plural
from .options import Options

LOG_PROGRESS_SECONDS = 10.0


class Count(enum.Enum):
    """What the report counts. A noun and a text make a line of the summary; {was} agrees."""

    BUCKETS = enum.auto()
    OBJECTS = enum.auto()
    MARKERS = enum.auto()
    BYTES = enum.auto()
    FAILED = enum.auto()
    PRESENT = "key", "{was} already present."
    UPDATED = "object", "{was} updated with the server's tags or locks."
    SET_ASIDE = "file", "{was} moved to .replaced in the data directory; see above."
    UNVERIFIED = "object", "could only be checked by size."
    PLAIN = "identical file", "{was} left without a checksum. A new directory gets checksums."
    MISMATCHED = "object", "{was} kept despite a mismatch. `zs3 verify` reports them."
    NONCURRENT = (
        "noncurrent version",
        "{was} not restored: the bucket has no versioning. Only if the bucket had versioning"
        " before, enable it, and run this command again. Versioning stops eviction (--evict).",
    )
    LOCKED = "object", "{was} restored WITHOUT Object Lock retention or legal hold."
    DECRYPTED = "encrypted object", "{was} restored without encryption: zs3 stores plain files."
    NO_SAVED_LOCK = "key", "got no lock from the mirror, which has saved none."
    ONLY_LOCAL = "object", "{was} found only in the data directory, and left there."
    PRIVATE = "object", "{was} made private in a public bucket, because ACLs are not copied."
    DOUBTS = "bucket", "must be CHECKED before you start a server; see below."


NO_CONFIGURATION = (
    "Allow statements of policies, CORS rules, lifecycle rules and websites were not restored."
    " See --configuration and --saved-configuration."
)
NEVER_RESTORED = "A restore never copies ACLs, bucket tags, quotas, notification rules or users."


class Report:
    """The result so far. Thread-safe."""

    def __init__(self, options: Options) -> None:
        self.counts: Counter[Count] = Counter()
        self._options = options
        self._notes: dict[str, None] = {}  # an ordered set
        self._progress = ProgressLine(self._describe_progress, LOG_PROGRESS_SECONDS)
        self._lock = threading.Lock()  # guards the counts and the notes

    def _describe_progress(self, seconds: float) -> str:
        mebibytes = self.counts[Count.BYTES] / 2**20
        verb = "copied" if self._options.writes else "checked"
        return (
            f"{plural(self.counts[Count.OBJECTS], 'object')} {verb},"
            f" {self.counts[Count.PRESENT]:,} already present,"
            f" {mebibytes:.1f} MiB at {mebibytes / seconds:.1f} MiB/s"
        )

    def add(self, count: Count, number: int = 1) -> None:
        """Add to a count."""
        with self._lock:
            self.counts[count] += number
        self._progress.update()

    def changes(self) -> int:
        """Return how many objects were copied or updated. Policies and rules act on tags, too."""
        return self.counts[Count.OBJECTS] + self.counts[Count.UPDATED]

    def add_bytes(self, size: int) -> None:
        """Count a block that has been downloaded."""
        self.add(Count.BYTES, size)

    def say(self, text: str) -> None:
        """Print a line now."""
        self._progress.say(text)

    def note(self, text: str) -> None:
        """Add a line to the summary, unless it has that line."""
        with self._lock:
            self._notes[text] = None

    def fail(self, name: str, reason: str) -> None:
        """Report something that is missing from the result."""
        self.add(Count.FAILED)
        label = "not restored" if self._options.writes else "not restorable"
        self.say(f"{label}: {name!r}: {reason}")

    def summary_lines(self) -> list[str]:
        """Return the totals, and what was left out."""
        counts = self.counts
        options = self._options
        verb = "Checked" if options.check else "Restored"
        if options.dry_run:
            verb = "Nothing was changed. A real run would restore"
        versions = "or version" if counts[Count.OBJECTS] == 1 else "and versions"
        lines = [
            f"{verb} {plural(counts[Count.OBJECTS], 'object')} {versions}"
            f" ({counts[Count.BYTES] / 2**20:.1f} MiB) and"
            f" {plural(counts[Count.MARKERS], 'delete marker')} in"
            f" {plural(counts[Count.BUCKETS], 'bucket')}."
        ]
        for count in Count:
            if counts[count] and isinstance(count.value, tuple):
                noun, text = count.value
                was = "was" if counts[count] == 1 else "were"
                if options.dry_run and count is not Count.PRESENT:
                    was = "would be"
                lines.append(f"{plural(counts[count], noun)} {text.format(was=was)}")
        if options.current_only:
            lines.append("Noncurrent versions and delete markers were left out.")
        if options.no_tags:
            lines.append("Tags were left out.")
        if not (options.configuration or options.check):
            lines.append(NO_CONFIGURATION)
        if not options.check:
            lines.append(NEVER_RESTORED)
        lines += self._notes
        if failed := counts[Count.FAILED]:
            was = "was" if failed == 1 else "were"
            verdict = f"{was} NOT restored" if options.writes else "could NOT be restored"
            lines.append(f"{failed:,} {verdict}; see above.")
        return lines
