"""Each file of docs/reference/storage-format.md is made empty, malformed, unreadable and missing.

Damage keeps a file's date, as a failing disk does. Every case has its own bucket, and all share one
data directory, which shows that damage stays within its bucket."""

import os
import re
import shutil
import socket
import tempfile

import pytest

from support import docs
from support.corruption import keeping_times
from support.mirrors import CREDENTIALS, EXPIRED, OFTEN
from support.owners import Owner
from support.public_buckets import publish_as_1_21
from support.servers import MEMORY, wait_until
from support.versions import id_of, set_versioning
from support.writes import LARGE_PART, configure, deny_reading

pytestmark = pytest.mark.slow

BODY = b"the content of an object"
GARBAGE = b'{"\xff\0'
DAMAGES = ("empty", "malformed", "unreadable", "missing")


def damage_file(path, damage):
    if damage == "unreadable":
        path.chmod(0)
    elif path.is_dir():
        shutil.rmtree(path)
        if damage != "missing":
            path.mkdir()
        if damage == "malformed":
            (path / "stray").write_bytes(GARBAGE)
    elif damage == "missing":
        path.unlink()
    else:
        content = b"" if damage == "empty" else GARBAGE + path.read_bytes()[len(GARBAGE) :]
        with keeping_times(path):
            path.write_bytes(content)


def damage_attribute(path, damage):
    if damage == "unreadable":
        path.chmod(0)
    elif damage == "missing":
        os.removexattr(path, "user.zs3")
    else:
        os.setxattr(path, "user.zs3", b"" if damage == "empty" else GARBAGE)


def result_of(response, body=BODY):
    if response.status != 200:
        return str(response.status)
    return "intact" if response.body == body else "changed"


# Each scenario prepares a bucket, and returns a function that tells what a client gets later.


def read_object(s3, _data, key="k"):
    s3.put(key, BODY).ok()
    return lambda s3: result_of(s3.get(key))


def read_encoded_key(s3, data):
    return read_object(s3, data, "a//k")


def list_encoded_key(s3, _data):
    s3.put("a//k", BODY).ok()
    return lambda s3: str(s3.on_bucket("GET").status)


def read_private_object_anonymously(s3, data, **headers):
    publish_as_1_21(data, s3.bucket)
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
    s3.put("k", BODY, x_amz_acl="private", **headers).ok()
    return lambda s3: result_of(s3.unsigned("GET", f"/{s3.bucket}/k"))


def read_private_object_with_sidecar(s3, data):
    return read_private_object_anonymously(s3, data, content_disposition="x" * 5000)


def read_denied_object(s3, data):
    deny_reading(s3, "k").ok()
    return read_object(s3, data)


def read_old_version(s3, _data):
    set_versioning(s3, "Enabled")
    version = id_of(s3.put("k", BODY))
    s3.put("k", b"newer").ok()
    return lambda s3: result_of(s3.get("k", {"versionId": version}))


def read_deleted_object(s3, data):
    set_versioning(s3, "Enabled")
    read = read_object(s3, data)
    s3.delete("k").ok()
    return read


def complete_upload(s3, _data, part=BODY):
    upload = s3.create_upload("k")
    etag = s3.put_part("k", upload, 1, part).ok().etag

    def complete(s3):
        response = s3.complete("k", upload, [(1, etag)])
        return result_of(s3.get("k") if response.status == 200 else response, part)

    return complete


def complete_in_place(s3, data):
    return complete_upload(s3, data, LARGE_PART)


def complete_after_a_crash(s3, data):
    complete = complete_upload(s3, data)
    next(data.glob(f".uploads/{s3.bucket}/*")).joinpath("00001.claim").touch()
    return complete


def read_from_another_disk(s3, data):
    (data / s3.bucket).rmdir()
    (data / s3.bucket).symlink_to(tempfile.mkdtemp(dir=(data.parent / "other").resolve()))
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "private"}).ok()
    wait_until(lambda: s3.put("k", BODY).status == 200 and (data / ".disks" / s3.bucket).exists())
    return lambda s3: result_of(s3.get("k"))


def expire_object(s3, data):
    configure(s3, "lifecycle", EXPIRED).ok()
    swept = data / ".locks/swept" / s3.bucket
    wait_until(lambda: swept.exists() and " " not in swept.read_text())
    s3.put("k", BODY).ok()

    def wait_for_sweep(s3):
        wait_until(lambda: not s3.keys())
        return "expired"

    return wait_for_sweep


def remove_protected_bucket(s3, data):
    deny_reading(s3, "k").ok()
    (data / s3.bucket).rmdir()
    s3.service().ok()


def read_from_new_directory(s3, data):
    s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
    remove_protected_bucket(s3, data)
    (data / s3.bucket).mkdir()
    return lambda s3: str(s3.unsigned("GET", f"/{s3.bucket}").status)


def read_from_new_bucket(s3, data):
    remove_protected_bucket(s3, data)
    s3.on_bucket("PUT").ok()
    return read_object(s3, data)


# A path, in which B is the bucket and @ means the file's attribute; a scenario; and for each of
# DAMAGES, what the client gets. S means that the status names the bucket, and V that verify does.
BUCKET_FILES = {
    "B/k": (read_object, "500 S V", "500 S V", "403 S V", "404"),
    "B/k@": (read_private_object_anonymously, "403 S V", "403 S V", "403 S V", "intact"),
    "B/.zs3-tmp": (read_from_another_disk, "intact", "intact", "intact", "intact"),
    ".disks/B": (read_from_another_disk, "intact", "intact", "intact", "intact"),
    ".keys/B": (list_encoded_key, "200", "200", "403 S V", "200"),
    ".keys/B/**/*k": (read_encoded_key, "500 S V", "500 S V", "403 S V", "404"),
    ".meta/B": (read_denied_object, "intact", "intact", "503 S V", "intact"),
    ".meta/B/created": (read_denied_object, "503 S V", "503 S V", "503 S V", "intact"),
    ".meta/B/gone": (read_from_new_directory, "403 S V", "403 S V", "403 S V", "200"),
    ".meta/B/??/*": (read_private_object_with_sidecar, "403 S V", "403 S V", "403 S V", "intact"),
    ".versions/B": (read_old_version, "404", "404", "403 S V", "404"),
    ".versions/B/!/k!!": (read_old_version, "404", "404", "403 V", "404"),
    ".versions/B/!/k!!/*": (read_old_version, "500 S V", "500 S V", "403 S V", "404"),
    ".versions/B/!/k!!/*@": (read_old_version, "intact S V", "intact S V", "403 S V", "intact"),
    ".versions/B/!/k!!/*m": (read_deleted_object, "404", "404", "404", "404"),
    ".uploads/B/*/00000@": (complete_upload, "404", "404", "404", "404"),
    ".uploads/B/*/00001": (complete_upload, "400", "500 S V", "400", "400"),
    ".uploads/B/*/00001@": (complete_in_place, "400", "400", "400", "400"),
    ".uploads/B/*/00001.claim": (complete_after_a_crash, "intact", "intact", "intact", "intact"),
    ".uploads/B/*/joined": (complete_in_place, "400", "400", "403", "400"),
    ".uploads/B/*/part-size": (complete_in_place, "intact", "intact", "intact", "intact"),
    ".locks/swept/B": (expire_object, "expired", "expired", "expired", "expired"),
    ".removed/B/**/created": (read_from_new_bucket, "intact", "intact", "intact", "intact"),
}
# Limits attributes to 4 KB on any file system, as on ext4.
SMALL_ATTRIBUTES = """
def setxattr(file, name, value, flags=0, real=os.setxattr):
    if len(value) > 4000:
        raise OSError(28, "too large")
    real(file, name, value, flags)
os.setxattr = setxattr
"""


def run_scenarios(owner):
    """Return the outcome for each path and damage, in the form of BUCKET_FILES."""
    cases = {
        f"case-{number}-{damage}": (name, damage)
        for number, name in enumerate(BUCKET_FILES)
        for damage in DAMAGES
    }
    owner.start(f"--bucket={','.join(cases)}")
    probes = {
        bucket: BUCKET_FILES[name][0](owner.client(bucket), owner.data)
        for bucket, (name, _) in cases.items()
    }
    owner.close()
    for bucket, (name, damage) in cases.items():
        paths = [*owner.data.glob(name.replace("B", bucket).removesuffix("@"))]
        assert len(paths) == 1, name
        (damage_attribute if name.endswith("@") else damage_file)(paths[0], damage)
    owner.start()
    assert {*owner.client().service().texts("Buckets/Bucket/Name")} == {*cases}
    outcomes = {}
    for bucket, case in cases.items():
        outcomes[case] = probes[bucket](owner.client(bucket))
        if bucket in str(owner.problems()):
            outcomes[case] += " S"
    status, output = owner.verify()
    assert status == 1
    for bucket, case in cases.items():
        if bucket in output:
            outcomes[case] += " V"
    return outcomes


@pytest.mark.heavy
def test_damage_in_a_bucket_has_the_outcome_in_the_table(tmp_path):
    if not MEMORY or os.stat(MEMORY).st_dev == tmp_path.stat().st_dev:
        pytest.skip("needs a second file system")
    change = SMALL_ATTRIBUTES + OFTEN
    with tempfile.TemporaryDirectory(dir=MEMORY) as other, Owner(tmp_path, change=change) as owner:
        (tmp_path / "other").symlink_to(other)
        outcomes = run_scenarios(owner)
    found = {name: [outcomes[name, damage] for damage in DAMAGES] for name in BUCKET_FILES}
    assert found == {name: expected for name, (_, *expected) in BUCKET_FILES.items()}


# The files that belong to no bucket. They hold no object, so one server gets all their damage.
SERVER_FILES = (
    ".meta/.as-s3", ".replaced/*/bucket/k", ".tmp/*", ".locks/key-*", ".locks/time", ".events/*/*",
    ".events/*.state", ".watch/0/*", ".watch/.listeners/bucket/*", ".mirror/notes/*",
    ".mirror/refused/*", ".mirror/pairing", ".mirror/notes.state", ".usage/*", ".verify/last.json",
    ".backups/*",
)  # fmt: skip
LEFTOVERS = """
cd data
mkdir -p .backups .replaced/0/bucket .watch/0 .watch/.listeners/bucket .mirror/refused
cp bucket/k .replaced/0/bucket
cp bucket/k .tmp/temp-0-0
cp .events/*/* .watch/0
cp .mirror/notes/* .mirror/refused
touch .watch/.listeners/bucket/0 .locks/time .backups/id .backups/0.json
"""


def leave_server_files(owner, target, flags):
    """Run a server until it has all SERVER_FILES, and kill it while its queues have entries."""
    owner.start(*flags)
    s3 = owner.client("bucket")
    s3.put("k", BODY).ok()
    wait_until((target.data / "bucket/k").exists)
    owner.problems()  # a status report starts to measure the buckets
    with target.paused():
        s3.put("queued", BODY).ok()
        for name in (".events/*.state", ".mirror/notes.state", ".usage/*"):
            wait_until(lambda name=name: any(owner.data.glob(name)))
        owner.server.kill()
    assert owner.verify()[0] == 0
    owner.shell(LEFTOVERS)


@pytest.mark.heavy
@pytest.mark.parametrize("damage", DAMAGES)
def test_damage_to_the_servers_own_files_costs_no_object(tmp_path, damage):
    (tmp_path / "target").mkdir()
    with socket.socket() as hook, Owner(tmp_path / "target") as target, Owner(tmp_path) as owner:
        hook.bind(("127.0.0.1", 0))  # it refuses connections, so events stay queued
        target.start()
        flags = [
            "--bucket=bucket",
            "--extension=events,usage,mirror",
            f"--events=http://127.0.0.1:{hook.getsockname()[1]}/",
            f"--mirror=http://{CREDENTIALS}@127.0.0.1:{target.server.port}",
        ]
        leave_server_files(owner, target, flags)
        for name in SERVER_FILES:
            paths = [*owner.data.glob(name)]
            assert paths, name
            for path in paths:
                damage_file(path, damage)
        owner.start(*flags)
        s3 = owner.client("bucket")
        assert {key: s3.get(key).body for key in s3.keys("")} == {"k": BODY, "queued": BODY}
        assert ("last.json" in str(owner.problems())) == (damage != "missing")
        report = owner.client().request("GET", "/_zs3/status").ok().body
        assert (b"`zs3 backup` is unreadable" in report) == (damage != "missing")
        assert owner.verify()[0] == 0
        assert s3.put("k", BODY).status == (403 if damage == "unreadable" else 200)  # its lock file
        s3.put("new", BODY).ok()
        wait_until(lambda: (target.data / "bucket/new").exists() or owner.problems())
        assert (target.data / "bucket/k").read_bytes() == BODY


@pytest.mark.parametrize("name", ["policy", "lifecycle", "cors"])
@pytest.mark.heavy_after_first
def test_a_malformed_document_in_a_valid_settings_file_is_reported(tmp_path, name):
    with Owner(tmp_path) as owner:
        owner.start("--bucket=bucket")
        (owner.data / ".meta/bucket/created").write_text(f'{{"{name}": "garbled"}}')
        assert f"The {name} configuration of the bucket bucket" in str(owner.problems())
        assert owner.verify()[0] == 2
        owner.client("bucket").on_bucket("DELETE", name).ok()
        assert not owner.problems() and owner.verify()[0] == 0


def test_emptying_the_settings_that_an_earlier_release_wrote_is_damage(tmp_path):
    with Owner(tmp_path) as owner:
        owner.shell("mkdir -p data/bucket data/.meta/bucket")
        owner.shell("""echo '{"location": "eu-west-1"}' > data/.meta/bucket/created""")
        path = owner.data / ".meta/bucket/created"
        owner.start()
        wait_until(lambda: os.listxattr(path))
        path.write_text("")
        assert owner.client("bucket").get("k").status == 503


def test_the_tables_cover_the_manual():
    standalone, _, _ = docs.read("docs/reference/storage-format.md").partition("\n## ")
    documented = re.findall(r"^\| `(\.\w+)/", standalone, re.MULTILINE)
    covered = {name.partition("/")[0] for name in (*BUCKET_FILES, *SERVER_FILES)}
    covered.add(".users")  # its damage must lock users out: see server/policy/test_users_state.py
    assert documented and {*documented} <= covered
