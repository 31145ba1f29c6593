"""Generated histories of versions get the same responses as from the last release."""

import contextlib
import os
import random
import re
import shutil
from pathlib import Path

import pytest

from releases import RELEASES
from support.checksums import md5_base64
from support.client import tagging
from support.real_minio import released_command
from support.servers import ACL, Server
from support.versions import delete_versions, set_versioning, versions
from support.writes import LOCKABLE, set_legal_hold

KEYS = "a", "b/c"
TAGS = tagging([("a", "b")])
RETENTION = {
    "x-amz-object-lock-mode": "GOVERNANCE",
    "x-amz-object-lock-retain-until-date": "2099-01-01T00:00:00Z",
}
READS = [("GET", ""), ("HEAD", ""), ("GET", "tagging"), ("GET", "acl"), ("GET", "legal-hold")]
VERSION_ID = re.compile(r"\b[0-9a-f]{24}m?\b")
VARYING = re.compile(
    r"<(RequestId|HostId|LastModified)>[^<]*|\w{3}, \d\d \w{3} \d{4} [\d:]+ GMT|[0-9a-f]{16,}-\w+"
)
UNCOMPARED_HEADERS = {"x-amz-request-id", "x-amz-id-2", "server"}


class History:
    """Sends the requests of a seed. A version is named by the order in which its ID appeared."""

    def __init__(self, s3, data, seed):
        self.s3 = s3
        self.directory = data / s3.bucket
        self.rng = random.Random(seed)
        self.has_locks = seed % 2
        self.numbers = {}
        self.ids = {key: ["null"] for key in KEYS}
        s3.on_bucket("PUT", headers=LOCKABLE if self.has_locks else {}).ok()

    def comparable(self, answer):
        headers = {k: v for k, v in answer.headers.items() if k not in UNCOMPARED_HEADERS}
        text = VARYING.sub("", f"{answer.status} {headers} {answer.body}")
        return VERSION_ID.sub(
            lambda id: self.numbers.setdefault(id[0], f"#{len(self.numbers)}"), text
        )

    def version(self, key):
        """Return a recent ID more often than an old ID, which has probably been deleted."""
        recent = self.ids[key][-self.rng.choice((2, 5, 50)) :]
        return self.rng.choice([*recent, "null"])

    def put(self, key):
        headers = RETENTION if self.has_locks and self.rng.random() < 0.2 else {}
        return self.s3.put(key, self.rng.choice((b"1", b"22")), **headers)

    def add_marker(self, key):
        return self.s3.delete(key)

    def delete_version(self, key):
        bypasses = self.has_locks and self.rng.random() < 0.5
        headers = {"x-amz-bypass-governance-retention": "true"} if bypasses else {}
        return self.s3.on_key("DELETE", key, {"versionId": self.version(key)}, headers=headers)

    def delete_batch(self, key):
        keys = [key, *self.rng.choices(KEYS, k=self.rng.randrange(4))]
        pairs = [(each, self.version(each) if self.rng.random() < 0.9 else None) for each in keys]
        return delete_versions(self.s3, pairs)

    def read(self, key):
        method, name = self.rng.choice(READS)
        query = {name: ""} if name else {}
        if self.rng.random() < 0.8:
            query["versionId"] = self.version(key)
        return self.s3.on_key(method, key, query, headers={"x-zs3-permissions": "1"})

    def tag(self, key):
        query = {"tagging": "", "versionId": self.version(key)}
        return self.s3.on_key("PUT", key, query, TAGS, {"content-md5": md5_base64(TAGS)})

    def copy(self, key):
        source = f"{self.s3.bucket}/{KEYS[0]}?versionId={self.version(KEYS[0])}"
        return self.s3.put(key, b"", x_amz_copy_source=source)

    def configure(self, key):
        if self.has_locks:
            return set_legal_hold(self.s3, key, self.version(key), self.rng.choice(("ON", "OFF")))
        set_versioning(self.s3, self.rng.choice(("Enabled", "Enabled", "Suspended")))
        return self.s3.on_bucket("GET", "versioning")

    def change_by_hand(self, key):
        """Remove the key's file, replace it with a new file, or put an earlier copy back."""
        path = self.directory / key
        kept = self.directory.parent.parent / f"{self.s3.bucket}-{path.name}"
        action = self.rng.choice(("remove", "replace", "keep", "put back", "put back"))
        if action == "keep" and path.exists():
            shutil.copy2(path, kept)
        elif action != "keep":
            path.unlink(missing_ok=True)
            path.parent.mkdir(exist_ok=True)
            if action == "replace":
                path.write_bytes(b"by hand")
                os.utime(path, (1e9, 1e9 + len(self.numbers)))
            elif action == "put back" and kept.exists():
                shutil.copy2(kept, path)
        return self.s3.head(key)

    def step(self):
        """Return the responses to a random request, and to a listing after it."""
        [operation] = self.rng.choices([*WEIGHTS], [*WEIGHTS.values()])
        answers = operation(self, self.rng.choice(KEYS)), self.s3.on_bucket("GET", "versions")
        for row in reversed(versions(self.s3)):
            if row.id not in self.ids[row.key]:
                self.ids[row.key].append(row.id)
        return operation.__name__, *map(self.comparable, answers)


WEIGHTS = {
    History.put: 20,
    History.add_marker: 12,
    History.delete_version: 12,
    History.delete_batch: 6,
    History.read: 35,
    History.tag: 3,
    History.copy: 3,
    History.configure: 8,
    History.change_by_hand: 4,
}


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    old, new = map(tmp_path_factory.mktemp, ("old", "new"))
    script = Path(released_command(next(iter(RELEASES.values())), old)[-1])
    options = ACL, "--extension=object-lock", "--workers=1"
    with (
        Server(*options, data=old / "data", script=script) as released,
        Server(*options, data=new / "data") as candidate,
    ):
        yield released, candidate


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(40))
def test_a_history_gets_the_responses_of_the_last_release(servers, seed):
    with contextlib.ExitStack() as stack:
        clients = [
            stack.enter_context(contextlib.closing(each.client(f"seed-{seed}"))) for each in servers
        ]
        old, new = (History(s3, each.data, seed) for s3, each in zip(clients, servers, strict=True))
        for number in range(150):
            assert new.step() == old.step(), f"step {number}"
