"""Convert MinIO's Object Lock to the form in which the extension object-lock stores it."""

from collections.abc import Iterator, Mapping

import zs3

from ...server.dates import parse_iso_date
from ..volume.errors import NotCopied

OBJECT_LOCK = "object-lock"  # the name of the extension, its sub-resource and its bucket setting
LOCK_MODE = "x-amz-object-lock-mode"
LEGAL_HOLD = "x-amz-object-lock-legal-hold"
RETAIN_UNTIL = "x-amz-object-lock-retain-until-date"


def retention_mode(text: str) -> str:
    """Return a retention mode in upper case, which MinIO does not require. Raises NotCopied."""
    if text.upper() not in ("GOVERNANCE", "COMPLIANCE"):
        raise NotCopied("it has an unknown retention mode")
    return text.upper()


def lock_configuration(text: bytes) -> str:
    """Return a bucket's setting. Raises NotCopied, S3Error or ValueError."""
    root = "ObjectLockConfiguration"
    rule = None
    for node in zs3.parse_xml(text, root).iter("DefaultRetention"):
        given = zs3.child_texts(node)
        unit = "Days" if "Days" in given else "Years"
        mode = retention_mode(given.get("Mode", ""))
        rule = zs3.xml(DefaultRetention=zs3.xml(Mode=mode, **{unit: int(given.get(unit, ""))}))
    return f"<{root}{zs3.S3_NAMESPACE}>{zs3.xml(ObjectLockEnabled='Enabled', Rule=rule)}</{root}>"


def lock_headers(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the stored headers for a version's locks. Raises NotCopied or ValueError."""
    headers = {}
    if mode := metadata.get(LOCK_MODE):
        until = parse_iso_date(metadata.get(RETAIN_UNTIL, ""))
        headers[LOCK_MODE] = f"{retention_mode(mode)} {zs3.iso_date(int(until))}"
    if hold := metadata.get(LEGAL_HOLD):
        headers[LEGAL_HOLD] = "OFF" if hold.upper() == "OFF" else "ON"
    return headers


def stricter_locks(new: Mapping[str, str], old: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the stored headers that protect a version more in `new` than in `old`."""
    if new.get(LEGAL_HOLD) == "ON" != old.get(LEGAL_HOLD):
        yield LEGAL_HOLD, "ON"
    if retentions := [headers[LOCK_MODE].split() for headers in (new, old) if LOCK_MODE in headers]:
        modes, dates = zip(*retentions, strict=True)
        strictest = f"{'COMPLIANCE' if 'COMPLIANCE' in modes else 'GOVERNANCE'} {max(dates)}"
        if strictest != old.get(LOCK_MODE):
            yield LOCK_MODE, strictest
