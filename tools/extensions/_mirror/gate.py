"""The one decision that precedes every request that replaces or deletes an object on the target."""

import enum


class Cause(enum.Enum):
    """Why the target's object should go."""

    CLIENT = enum.auto()  # a client's overwrite or deletion, or --mirror-overwrite
    CREATION = enum.auto()  # a client has written a key under which the source had nothing
    RESYNC = enum.auto()  # the two sides just differ
    EXPIRATION = enum.auto()  # a lifecycle rule, which may be running on an old backup


class Copy(enum.IntEnum):
    """What is known about the target's object. The values are the columns of VERDICTS."""

    GIVEN_UP = 0  # this source held it, and a client or lifecycle rule replaced or deleted it
    SENT = 1  # this source held it, but its file was changed or lost without a request
    UNKNOWN = 2


class Verdict(enum.Enum):
    """What happens to the target's object."""

    PASS = enum.auto()
    SAVE = enum.auto()  # it is downloaded to .replaced first
    REJECT = enum.auto()  # it stays, and the client's write waits for the operator
    LEAVE = enum.auto()  # it stays, and is reported


VERDICTS = {
    Cause.CLIENT: (Verdict.PASS, Verdict.SAVE, Verdict.SAVE),
    # The source may be on a temporary, empty volume, where a saved object would not be safe.
    Cause.CREATION: (Verdict.PASS, Verdict.SAVE, Verdict.REJECT),
    Cause.RESYNC: (Verdict.PASS, Verdict.SAVE, Verdict.LEAVE),
    Cause.EXPIRATION: (Verdict.PASS, Verdict.LEAVE, Verdict.LEAVE),
}


def decide(cause: Cause, copy: Copy, keeps_versions: bool) -> Verdict:
    """Return the verdict. Even with versions, an old backup must not hide a newer object."""
    verdict = VERDICTS[cause][copy]
    return Verdict.PASS if keeps_versions and verdict is not Verdict.LEAVE else verdict
