"""Run every operation of the workload, one request at a time, and keep the model of each moment."""

import json
import os
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from nas_check.inside import Site
from nas_check.model import USER, USER_ACCESS, Change, Model, privacy_of
from nas_check.workload import FILES, Workload

LARGE_PART_BYTES = 5 * 2**20  # from this size, zs3 writes parts in place


class Step(NamedTuple):
    """A request, and the models from before it was sent and before its response."""

    name: str
    before: Model
    during: Model


class Series(Workload):
    def __init__(self, site: Site, seed: str, mark: Callable[[], object]) -> None:
        super().__init__(site, Model(), seed)
        self.data_dir = site.data_dir
        self.mark = mark
        self.steps: list[Step] = []

    def run(self) -> list[Step]:
        """Run the operations in a random order. Call mark() before each step.

        The last step has no request, and holds the final state.
        """
        self.prepare()
        operations: list[Callable[[], object]] = [
            *(self.overwrite_at_once, self.overwrite_private_file, self.copy, self.delete_batch),
            *(self.upload_in_parts, self.abort_upload, self.switch_acl, self.set_tags),
            *(self.add_and_revoke_key, self.switch_hold, self.upload_conditionally),
            *(self.add_version, self.delete, self.delete_version) * 2,
            *(self.switch_bucket, self.switch_policy, self.switch_versioning) * 2,
        ]
        self.random.shuffle(operations)
        for operation in operations:
            operation()
        self.upload_in_parts(LARGE_PART_BYTES)  # last, because it slows down every later restart
        self.begin("the end", [])
        return self.steps

    def begin(self, request: str, changes: Sequence[Change]) -> None:
        self.mark()
        before = self.model.snapshot()
        super().begin(request, changes)
        self.steps.append(Step(request, before, self.model.snapshot()))

    # These two operations have no predictable result beside other clients.

    def overwrite_private_file(self) -> None:
        path, _ = self.existing(FILES)
        change = Change(privacy_of(path), True)
        self.begin(f"chmod 600 {path}", [change])
        with open(self.data_dir + path, "rb") as file:
            os.fchmod(file.fileno(), 0o600)
            os.fsync(file)
        change.end = time.monotonic()
        self.put(path, self.content())

    def add_and_revoke_key(self) -> None:
        access, secret = USER
        scope = {"preset": "read-only", "buckets": ["plain"]}
        key = {"access_key": access, "secret_key": secret, **scope}
        self.request([Change(USER_ACCESS, True)], "POST", "/_zs3/users", json.dumps(key))
        method, query = self.random.choice([("DELETE", ""), ("PUT", "&status=disabled")])
        self.request([Change(USER_ACCESS, None)], method, f"/_zs3/users?accessKey={access}{query}")
