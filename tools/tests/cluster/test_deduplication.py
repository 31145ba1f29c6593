"""The status says how large the objects are, and how much distinct data they hold."""

import contextlib
import json
import random
import time

import pytest

from support.servers import ACL, Server, distributed, run_zs3, wait_for_peers, wait_until

pytest.importorskip("blake3", reason="blake3 is not installed")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

MIB = 2**20
INLINE_BYTES = 4096
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


def blocks_of(*parts):
    return [part[start : start + MIB] for part in parts for start in range(0, len(part), MIB)]


class Model:
    """Changes a cluster at random, and remembers each version's size and blocks."""

    def __init__(self, s3, seed):
        self.s3 = s3
        self.random = random.Random(seed)
        self.versions = {}  # (bucket, key, version ID) -> (size, blocks)

    def body(self):
        whole = self.random.choices([b"a" * MIB, b"b" * MIB], k=self.random.choice([0, 0, 1, 2]))
        rest = self.random.choice([0, 1, INLINE_BYTES, INLINE_BYTES + 1, 70_000])
        return b"".join(whole) + self.random.choice([b"x", b"y"]) * rest

    def note(self, key, response, size, blocks):
        version = response.ok().headers.get("x-amz-version-id", "null")
        self.versions[self.s3.bucket, key, version] = size, blocks

    def put(self, key):
        body = self.body()
        blocks = blocks_of(body) if len(body) > INLINE_BYTES else []
        self.note(key, self.s3.put(key, body), len(body), blocks)

    def multipart(self, key):
        parts = [self.body() or b"z", self.body()]
        self.note(key, self.s3.multipart(key, parts), sum(map(len, parts)), blocks_of(*parts))

    def abandon(self, key):
        self.s3.put_part(key, self.s3.create_upload(key), 1, self.body()).ok()

    def copy(self, key):
        source = self.random.choice(list(self.versions))
        path = "{}/{}?versionId={}".format(*source)
        response = self.s3.put(key, x_amz_copy_source=path, x_amz_metadata_directive="REPLACE")
        self.note(key, response, *self.versions[source])

    def delete(self, key):
        self.s3.delete(key).ok()
        self.versions.pop((self.s3.bucket, key, "null"), None)

    def delete_version(self, _=None):
        bucket, key, version = self.random.choice(list(self.versions))
        self.s3.request("DELETE", f"/{bucket}/{key}", {"versionId": version}).ok()
        del self.versions[bucket, key, version]

    def change(self):
        self.s3.bucket = self.random.choice(["plain", "versioned"])
        changes = [self.put, self.put, self.multipart, self.abandon, self.delete]
        if self.versions:
            changes += [self.copy, self.delete_version]
        self.random.choice(changes)(self.random.choice("klm"))

    def figures(self):
        versions = self.versions.values()
        total = sum(size for size, _ in versions)
        inline = sum(size for size, blocks in versions if not blocks)
        distinct = inline + sum(map(len, {block for _, blocks in versions for block in blocks}))
        return {"object_bytes": total, "distinct_bytes": distinct, "saved_bytes": total - distinct}


def wait_for_figures(node, expected):
    with contextlib.closing(node.client()) as s3:

        def agrees():
            report = json.loads(s3.request("GET", "/_zs3/status").ok().body)
            return expected.items() <= (report["cluster"]["deduplication"] or {}).items()

        wait_until(agrees, 60)


@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(2))
def test_every_node_agrees_with_a_model(tmp_path, seed):
    with contextlib.ExitStack() as stack:
        nodes = []
        for name in "abc":
            flags = ACL, "--bucket=plain,versioned", "--min-part-size=1", *distributed(nodes[:1])
            nodes.append(stack.enter_context(Server(*flags, data=tmp_path / name)))
        wait_for_peers(nodes)
        s3 = stack.enter_context(contextlib.closing(nodes[0].client("versioned")))
        s3.on_bucket("PUT", "versioning", VERSIONING).ok()
        model = Model(s3, seed)
        for _ in range(5):
            for _ in range(20):
                model.change()
            for node in nodes:
                wait_for_figures(node, model.figures())
        assert model.figures()["saved_bytes"]

        began = time.time()
        while model.versions:
            model.delete_version()
        wait_for_figures(nodes[1], model.figures())
        report = json.loads(run_zs3("status", ACL, f"--port={nodes[1].port}", "--json").stdout)
        assert began <= report["cluster"]["deduplication"]["counted"] <= time.time()
