"""After any history, every report of a bucket's size has the same three figures as a model."""

import contextlib
import json
import random
import re

import pytest

from support.servers import ACL, single_server, wait_until, without_tracebacks
from support.signatures import ADMIN, basic_authorization
from support.usage import figures, folder_usage, set_rules
from support.versions import id_of, set_versioning

KEYS = (
    "a", "a/", "a/b", "a/b/c", "a/b/d", "a//e", "a-b/f", "a0", "/g", "é/h", "é/ü/i", ".j/k",
    "l/" + "long" * 80, "m/.zs3-tmp/n",
)  # fmt: skip
PREFIXES = "", "a/", "a/b/", "a//", "/", "é/", "m/", "copied/", "missing/"
PART_BYTES = 1000
STEPS = 120
METRICS = {
    "current": "zs3_bucket_current_objects",
    "current_bytes": "zs3_bucket_current_bytes",
    "noncurrent": "zs3_bucket_noncurrent_versions",
    "noncurrent_bytes": "zs3_bucket_noncurrent_bytes",
    "uploads": "zs3_bucket_incomplete_uploads",
    "upload_bytes": "zs3_bucket_incomplete_upload_bytes",
    "bytes": "minio_bucket_usage_total_bytes",
}


class History:
    """Changes a bucket at random, and keeps a model of it."""

    def __init__(self, s3, directory, seed):
        self.s3 = s3
        self.directory = directory  # None in a cluster
        self.random = random.Random(seed)
        self.keys = list(KEYS)
        self.versioning = ""
        self.versions = {}  # key -> (ID, size or None for a delete marker), newest first
        self.uploads = {}  # (key, ID) -> part number -> (ETag, size)

    def step(self):
        weights = {
            self.put: 10, self.delete: 4, self.delete_version: 3, self.switch: 1, self.copy_in: 2,
            self.begin_upload: 2, self.put_part: 6, self.end_upload: 1,
        }  # fmt: skip
        self.random.choices([*weights], [*weights.values()])[0]()

    def add(self, key, version, size):
        version = version or "null"
        others = [each for each in self.versions.get(key, []) if each[0] != version]
        self.versions[key] = [(version, size), *others]

    def put(self):
        key = self.random.choice(self.keys)
        size = self.random.randrange(300)
        self.add(key, id_of(self.s3.put(key, bytes(size))), size)

    def delete(self):
        key = self.random.choice(self.keys)
        self.add(key, id_of(self.s3.delete(key)), None)
        if not self.versioning:
            del self.versions[key]

    def delete_version(self):
        key = self.random.choice(self.keys)
        if self.versioning and (known := self.versions.get(key)):
            version, _ = known.pop(self.random.randrange(len(known)))
            self.s3.on_key("DELETE", key, {"versionId": version}).ok()

    def switch(self):
        self.versioning = "Suspended" if self.versioning == "Enabled" else "Enabled"
        set_versioning(self.s3, self.versioning)

    def copy_in(self):
        if self.directory:
            key = f"copied/{self.random.choice(['', 'x/', 'x/y/'])}{len(self.keys)}"
            size = self.random.randrange(300)
            (self.directory / key).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / key).write_bytes(bytes(size))
            self.keys.append(key)
            self.add(key, None, size)

    def begin_upload(self):
        key = self.random.choice(self.keys)
        self.uploads[key, self.s3.create_upload(key)] = {}

    def put_part(self):
        if self.uploads:
            upload = self.random.choice([*self.uploads])
            number = self.random.randint(1, 4)
            size = PART_BYTES + self.random.choice([0, 0, 0, 7])  # equal parts are written in place
            etag = self.s3.put_part(*upload, number, bytes(size)).ok().etag
            self.uploads[upload][number] = etag, size

    def end_upload(self):
        if self.uploads:
            key, upload = self.random.choice([*self.uploads])
            parts = sorted(self.uploads.pop((key, upload)).items())
            if parts and self.random.random() < 0.5:
                answer = self.s3.complete(key, upload, [(n, etag) for n, (etag, _) in parts])
                self.add(key, id_of(answer), sum(size for _, (_, size) in parts))
            else:
                self.s3.on_key("DELETE", key, {"uploadId": upload}).ok()

    def expected(self, is_wanted):
        histories = [versions for key, versions in self.versions.items() if is_wanted(key)]
        uploads = [parts for (key, _), parts in self.uploads.items() if is_wanted(key)]
        return figures(
            [size for versions in histories for _, size in versions[:1] if size is not None],
            [size for versions in histories for _, size in versions[1:] if size is not None],
            [sum(size for _, size in parts.values()) for parts in uploads],
        )

    def below(self, prefix):
        return self.expected(lambda key: key.startswith(prefix))

    def check_folders(self, prefix, **parameters):
        usage = folder_usage(self.s3, prefix, **parameters)
        pattern = re.compile(f"{re.escape(prefix)}[^/]*/")
        names = {found[0] for key in self.keys if (found := pattern.match(key))}
        folders = [{"prefix": name, **self.below(name)} for name in names]
        folders = [row for row in folders if self.below(row["prefix"]) != figures()]
        assert usage["folders"] == sorted(folders, key=lambda row: (-row["bytes"], row["prefix"]))
        assert usage["total"] == self.below(prefix)
        assert usage["top_level"] == self.expected(
            lambda key: key.startswith(prefix) and not pattern.match(key)
        )


def from_status(s3):
    report = json.loads(s3.request("GET", "/_zs3/status").ok().body)
    row = report["usage"]["buckets"].get(s3.bucket, {})
    return {name: row.get(name) for name in METRICS}


def from_metrics(s3):
    page = s3.unsigned("GET", "/_zs3/metrics", basic_authorization(ADMIN)).ok().body.decode()
    series = dict(re.findall(rf'(?m)^(\w+){{bucket="{s3.bucket}".*}} (\d+)$', page))
    return {name: int(series.get(metric, -1)) for name, metric in METRICS.items()}


@pytest.fixture(scope="module", params=["file", "cluster"])
def server(request, tmp_path_factory):
    flags = ACL, "--extension=metrics", f"--min-part-size={PART_BYTES}"
    data = tmp_path_factory.mktemp("histories") / "data"
    with single_server(request.param, *flags, data=data) as started, without_tracebacks(started):
        started.is_node = request.param == "cluster"
        yield started


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(10))
def test_every_report_has_the_figures_of_the_model(server, seed):
    with contextlib.closing(server.client(f"history-{seed}")) as s3:
        s3.on_bucket("PUT").ok()
        history = History(s3, None if server.is_node else server.data / s3.bucket, seed)
        for step in range(STEPS):
            history.step()
            if step % 10 == 0:
                history.check_folders(history.random.choice(PREFIXES))
        for prefix in PREFIXES:
            history.check_folders(prefix)
        # A rule that expires objects makes a forecast read the metadata of each object.
        set_rules(s3, "<Filter/><Expiration><Days>9</Days></Expiration>")
        for prefix in PREFIXES:
            history.check_folders(prefix, forecast="true")
        wait_until(lambda: from_status(s3) == history.below(""))
        assert from_metrics(s3) == history.below("")
