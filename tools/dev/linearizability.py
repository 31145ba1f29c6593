"""Check the recorded history of an object store: can each response be right?

Clients record when they sent each request, when the response came, and what it said. A history is
linearizable if each operation can have taken effect at one instant between these times, so that
every answer is right in the order of the instants (Herlihy and Wing, 1990). An operation without an
response took effect at any time after its request, or never.

Each key is a register, and so is each version of an object, with the key "bucket/key?versionId=ID".
"""

import itertools
import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

MAX_PREFIXES = 2_000_000  # visited for one register, until its history counts as not linearizable
STORY = (15, 5)  # a violation is shown with so many operations before and after it

# ==== Operations ====

type Value = str | None  # an ETag, or MARKER; None: the object or version does not exist
MARKER = "(delete marker)"
ANY, KEEP = "(any)", "(keep)"  # like MARKER, different from every ETag
VERSION = "?versionId="


class Operation(NamedTuple):
    """An operation on one key. It takes effect while the value is `needs` and not in `excludes`."""

    key: str
    name: str
    invoked: float  # seconds, by one monotonic clock for all clients
    returned: float  # math.inf without a response
    needs: Value = ANY
    excludes: tuple[Value, ...] = ()
    writes: Value = KEEP

    def fits(self, value: Value) -> bool:
        return self.needs in (ANY, value) and value not in self.excludes

    def creates(self) -> bool:
        return self.writes not in (KEEP, None)

    def __str__(self) -> str:
        needs = "" if self.needs == ANY else f" sees {self.needs}"
        excludes = f" sees none of {self.excludes}" if self.excludes else ""
        writes = "" if self.writes == KEEP else f" writes {self.writes}"
        return f"{self.invoked:.3f}-{self.returned:.3f} {self.name}{needs}{excludes}{writes}"


class Listing(NamedTuple):
    """The responses to a ListObjects or ListObjectVersions of one or more pages."""

    name: str
    invoked: float
    returned: float
    requested: tuple[str, ...]  # the keys that it includes if they exist
    shown: dict[str, Value]  # in the order of the list


@dataclass
class History:
    """What all clients have recorded. Threads only append to the lists.

    The key of a PUT or DELETE that created a version without a response ends with VERSION."""

    operations: list[Operation] = field(default_factory=list)
    listings: list[Listing] = field(default_factory=list)
    # GET and HEAD without a version id in a bucket with versions. The key names the version in the
    # response; without a version or delete marker, it ends with VERSION.
    current: list[Operation] = field(default_factory=list)


# ==== Linearizability ====


class Prefix(NamedTuple):
    """The first operations of a possible order, as bits, and the value after them."""

    answered: int
    unanswered: int
    value: Value


@dataclass(frozen=True)
class Register:
    """The operations on one key, each list in the order of the requests."""

    answered: list[Operation]
    unanswered: list[Operation]

    def next_answered(self, prefix: Prefix) -> tuple[list[int], float]:
        """Find the answered operations that can follow: those sent before any other missing one was
        answered. Also returns the time of this answer."""
        first = (~prefix.answered & (prefix.answered + 1)).bit_length() - 1  # the lowest 0
        found, limit = [], math.inf
        for index, operation in enumerate(self.answered[first:], first):
            if operation.invoked > limit:
                break
            if not prefix.answered >> index & 1:
                found.append(index)
                limit = min(limit, operation.returned)
        return [index for index in found if self.answered[index].invoked <= limit], limit

    def extend(self, prefix: Prefix, index: int) -> Prefix:
        """Append an answered operation."""
        writes = self.answered[index].writes
        value = prefix.value if writes == KEEP else writes
        return Prefix(prefix.answered | 1 << index, prefix.unanswered, value)

    def successors(self, prefix: Prefix) -> Iterator[Prefix]:
        """Yield the longer prefixes to try. Two rules skip others without missing an order: a read
        that fits comes first, and an unanswered operation comes directly before one that needs it,
        since it can as well take effect later or never."""
        following, limit = self.next_answered(prefix)
        fitting = [index for index in following if self.answered[index].fits(prefix.value)]
        reads = [index for index in fitting if self.answered[index].writes == KEEP]
        for index in reads[:1] or fitting:
            yield self.extend(prefix, index)
        tried = set()
        for number, operation in enumerate([] if reads else self.unanswered):
            effect = operation[4:]
            if (
                operation.invoked <= limit
                and not prefix.unanswered >> number & 1
                and (effect not in tried)
            ):
                tried.add(effect)  # the earliest of equal ones is enough
                if operation.fits(prefix.value):
                    yield from self.with_unanswered(prefix, number, following)

    def with_unanswered(
        self, prefix: Prefix, number: int, following: list[int]
    ) -> Iterator[Prefix]:
        """Append an unanswered operation and one that fits only after it."""
        after = Prefix(
            prefix.answered, prefix.unanswered | 1 << number, self.unanswered[number].writes
        )

        def needs_it(operation: Operation) -> bool:
            return operation.fits(after.value) and not operation.fits(prefix.value)

        for index in following:
            if needs_it(self.answered[index]):
                yield self.extend(after, index)
        if any(
            needs_it(operation)
            for rank, operation in enumerate(self.unanswered)
            if not after.unanswered >> rank & 1
        ):
            yield after


def unexplained(history: Iterable[Operation]) -> list[Operation]:
    """Return [] if the history of one key, which does not exist at first, is linearizable, and
    otherwise the operations that cannot follow the longest prefix. Depth-first search that visits
    no prefix twice (Wing and Gong, 1993; Lowe, 2017)."""
    ordered = sorted(history, key=lambda operation: operation.invoked)
    register = Register(
        [operation for operation in ordered if operation.returned < math.inf],
        [
            operation
            for operation in ordered
            if operation.returned == math.inf and operation.writes != KEEP
        ],
    )
    everything = (1 << len(register.answered)) - 1
    longest = Prefix(0, 0, None)
    stack, seen = [longest], {longest}
    while stack and len(seen) < MAX_PREFIXES:
        prefix = stack.pop()
        if prefix.answered == everything:
            return []
        longest = max(longest, prefix, key=lambda prefix: prefix.answered.bit_count())
        new = [after for after in register.successors(prefix) if after not in seen]
        seen.update(new)
        stack += new
    return [register.answered[index] for index in register.next_answered(longest)[0]]


def possible(history: Iterable[Operation], invoked: float, returned: float) -> set[Value]:
    """The values that a list between these times can show for a key: those of writes that were sent
    before its end and not replaced, before its start, by a later write."""
    writes = [Operation("", "", -math.inf, -math.inf, writes=None)]
    writes += [operation for operation in history if operation.writes != KEEP]
    newest = max(write.invoked for write in writes if write.returned < invoked)
    return {
        write.writes for write in writes if write.invoked <= returned and write.returned >= newest
    }


# ==== Versions ====


def with_version_ids(history: History) -> list[Operation]:
    """The operations, in the order of the requests. A version that no answered request created, but
    that a client has seen, comes from an unanswered PUT with this ETag, or DELETE. Each of these
    created one version at most, so a further one remains without an origin: a violation."""
    operations, unanswered = [], defaultdict(list)
    for operation in sorted(history.operations, key=lambda operation: operation.invoked):
        if operation.key.endswith(VERSION):
            unanswered[operation.key, operation.writes].append(operation)
        else:
            operations.append(operation)
    created = {operation.key for operation in operations if operation.creates()}
    seen: dict[str, Value] = {
        read.key: read.needs
        for read in [*operations, *history.current]
        if read.needs not in (ANY, None)
    }
    for listing in history.listings:
        seen |= listing.shown
    for version in sorted(seen.keys() - created):
        key, separator, _ = version.partition(VERSION)
        if requests := unanswered[key + separator, seen[version]]:
            # Delete markers look alike, so each counts as sent when the first one was.
            invoked = requests[0].invoked
            operations.append(requests.pop()._replace(key=version, invoked=invoked))
    return operations


def newer_versions(operations: list[Operation], listings: list[Listing]) -> dict[str, set[str]]:
    """For each version, those that a list showed above it. All are newer than no version."""
    newer = defaultdict[str, set[str]](set)
    for listing in listings:
        above = defaultdict[str, set[str]](set)
        for version in listing.shown:
            key = version.partition(VERSION)[0]
            newer[version] |= above[key]
            above[key].add(version)
    for version in {operation.key for operation in operations}.union(newer):
        key, separator, _ = version.partition(VERSION)
        if separator:
            newer[key + separator].add(version)
    return newer


def misordered(operations: list[Operation], newer: dict[str, set[str]]) -> Iterator[str]:
    """Yield the violations of the order of versions: two lists must agree, and a version is newer
    than those whose PUT or DELETE was answered before its own was sent."""
    created = {operation.key: operation for operation in operations if operation.creates()}
    for version in newer.keys() & created.keys():
        for other in newer[version] & created.keys():
            if version in newer.get(other, ()) and version < other:
                yield f"lists show {version} above and below {other}"
            if created[other].returned < created[version].invoked:
                yield f"{other} is listed above {version}, which was created later"


def reads_of_versions(current: list[Operation], newer: dict[str, set[str]]) -> Iterator[Operation]:
    """A read without a version id returns the latest version. So it reads this one, and finds that
    none of the newer ones exists."""
    for read in current:
        if read.needs is not None:
            yield read
            for version in newer.get(read.key, ()):
                yield read._replace(key=version, name=f"{read.name} of {read.key}", needs=None)


def wrong_errors(
    current: list[Operation], newer: dict[str, set[str]], registers: dict[str, list[Operation]]
) -> Iterator[str]:
    """Describe each 404 that did not name a delete marker, though no marker can have been the
    latest version, and there was one."""
    for read in current:
        if read.needs is None:
            versions = newer.get(read.key, set())
            values = {
                version: possible(registers[version], read.invoked, read.returned)
                for version in versions
            }
            latest = [read.key, *(version for version in versions if MARKER in values[version])]
            if not any(
                all(None in values[other] for other in newer.get(version, ())) for version in latest
            ):
                yield f"{read} of {read.key}, which exists"


# ==== All keys ====


def violations(history: History) -> list[str]:
    """Describe each response or group of responses that cannot be right."""
    operations = with_version_ids(history)
    newer = newer_versions(operations, history.listings)
    found = sorted(misordered(operations, newer))
    registers = defaultdict(list)
    for operation in itertools.chain(operations, reads_of_versions(history.current, newer)):
        registers[operation.key].append(operation)
    for key, register in sorted(registers.items()):
        if stuck := unexplained(register):
            found.append(f"{key} is not linearizable{story(register, stuck[0].invoked, stuck)}")
    found += wrong_errors(history.current, newer, registers)
    for listing in history.listings:
        found += wrong_rows(listing, registers, newer)
    return found


def wrong_rows(
    listing: Listing, registers: dict[str, list[Operation]], newer: dict[str, set[str]]
) -> Iterator[str]:
    """Describe the objects and versions that a list shows or omits, though it cannot."""
    versions = [newer.get(key + VERSION, ()) for key in listing.requested]
    _, since, until, *_ = listing
    for key in {*listing.shown, *listing.requested}.union(*versions):
        register, shown = registers.get(key, []), listing.shown.get(key)
        if shown not in (values := possible(register, since, until)):
            what = f"{listing.name} {since:.3f}-{until:.3f} shows {key} as {shown}, not {values}"
            yield what + story(register, until)


def story(register: Iterable[Operation], moment: float, stuck: Sequence[Operation] = ()) -> str:
    """The operations on a key that were sent shortly before and after this time, one in a line."""
    ordered = sorted(register, key=lambda operation: operation.invoked)
    middle = sum(operation.invoked <= moment for operation in ordered)
    return "".join(
        f"\n    {'>>' if operation in stuck else '  '} {operation}"
        for operation in ordered[max(0, middle - STORY[0]) : middle + STORY[1]]
    )


# ==== Tests of the checker ====


def is_linearizable(history: Sequence[Operation]) -> bool:
    """The definition: try each order of all answered and any of the unanswered operations."""
    answered = Counter(operation for operation in history if operation.returned < math.inf)
    for count in range(len(answered), len(history) + 1):
        for order in itertools.permutations(history, count):
            value: Value = None
            for place, operation in enumerate(order):
                if not operation.fits(value) or any(
                    later.returned < operation.invoked for later in order[place:]
                ):
                    break
                value = value if operation.writes == KEEP else operation.writes
            else:
                if answered <= Counter(order):
                    return True
    return False


def random_history(rng: random.Random) -> list[Operation]:
    """Up to five operations on few values: writes, reads, deletions, and writes with conditions
    that are true or false."""
    effects: list[tuple[Any, ...]] = [
        (ANY, (), "1"),
        (ANY, (), "2"),
        ("1", (), KEEP),
        ("2", (), KEEP),
        (None, (), KEEP),
        (ANY, (), None),
        ("1", (), "2"),
        ("2", (), "1"),
        (None, (), "1"),
        (ANY, (None,), KEEP),
    ]
    return [
        Operation(
            "k",
            "",
            invoked,
            invoked + rng.choice((0.5, rng.randint(1, 6), math.inf)),
            *rng.choice(effects),
        )
        for invoked in rng.choices(range(10), k=rng.randint(1, 5))
    ]


class SimulatedKey:
    """A key with versions, and the history that its clients record. The operation with number N
    takes effect at the time N."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.time, self.history = rng, 0, History()
        self.versions: list[tuple[str, Value]] = []  # id and value, the newest first
        self.deleted: list[tuple[str, Value]] = []
        self.latest = 0  # index of the version that a GET without version id returns

    def record(self, name: str, version: str, lost: bool = False, **values: Any) -> Operation:
        """An operation that was sent up to 3 s ago and, if it is not `lost`, is answered within
        3 s."""
        invoked, returned = (self.time + sign * 3 * self.rng.random() for sign in (-1, 1))
        operation = Operation(f"k{VERSION}{version}", name, invoked, math.inf if lost else returned)
        return operation._replace(**values)

    def write(self) -> None:
        """PUT or DELETE. One in ten is not answered; half of these have no effect."""
        version, value = str(self.time), self.rng.choice((f"etag{self.time}", MARKER))
        chance = self.rng.random()
        if chance > 0.05:
            self.versions.insert(0, (version, value))
        version, lost = ("", True) if chance < 0.1 else (version, False)
        self.history.operations.append(self.record("WRITE", version, lost, writes=value))

    def delete_version(self) -> None:
        """DELETE with a version id, also of a version that was deleted before."""
        version, chance = self.rng.choice(self.versions + self.deleted), self.rng.random()
        if chance > 0.05 and version in self.versions:
            self.versions.remove(version)
            self.deleted.append(version)
        self.history.operations.append(
            self.record("DELETE version", version[0], chance < 0.1, writes=None)
        )

    def read(self) -> None:
        """GET without and with a version id, and ListObjectVersions."""
        version, value = [*self.versions[self.latest :], ("", None)][0]
        if value == MARKER and self.rng.random() < 0.5:
            version, value = "", None  # the response does not name the delete marker
        self.history.current.append(self.record("GET", version, needs=value))
        version, _ = self.rng.choice(self.versions + self.deleted)
        value = dict(self.versions).get(version)
        self.history.operations.append(self.record("GET version", version, needs=value))
        _, name, invoked, returned, *_ = self.record("LIST", "")
        shown = {f"k{VERSION}{version}": value for version, value in self.versions}
        self.history.listings.append(Listing(name, invoked, returned, ("k",), shown))


DEFECTS: dict[str, Callable[[SimulatedKey], object]] = {
    "a version is lost": lambda key: key.versions.pop(),
    "a deleted version returns": lambda key: key.versions.append(key.deleted[-1]),
    "the order changes": lambda key: key.versions.reverse(),
    "a write takes effect twice": lambda key: key.versions.insert(0, ("x", key.versions[0][1])),
    "a version has other content": lambda key: key.versions.append((key.versions.pop()[0], "x")),
    "a read returns an older version": lambda key: setattr(key, "latest", 1),
    "a read finds no object": lambda key: setattr(key, "latest", len(key.versions)),
}


def simulate(seed: int, defect: Callable[[SimulatedKey], object] | None = None) -> History:
    """The history of 40 operations on a key with versions, with a defect after 35 of them."""
    key = SimulatedKey(random.Random(seed))
    for key.time in range(40):
        if defect and key.time >= 35 and len(key.versions) > 2 and key.deleted:
            defect(key)
            defect = None
        acts = [key.write, key.write, key.delete_version, key.read]
        key.rng.choice(acts if len(key.versions) > 2 else acts[:1])()
    key.time += 10  # after all responses
    key.read()
    return key.history


def selftest() -> list[str]:
    """Describe the errors of the checker in short random histories, and with simulated versions. An
    unanswered request can explain a defect, so some are not found."""
    rng, wrong = random.Random(1), []
    for history in (random_history(rng) for _ in range(2000)):
        if is_linearizable(history) == bool(unexplained(history)):
            wrong.append(f"wrong about {history}")
    for seed in range(50):
        wrong += [f"simulation {seed}: {found}" for found in violations(simulate(seed))]
    for name, defect in DEFECTS.items():
        count = sum(bool(violations(simulate(seed, defect))) for seed in range(20))
        if count < 12:
            wrong.append(f"{name}: found in {count} of 20 simulations")
    return wrong
