"""tools/extensions/watch.py: which changes listeners get, and for how long."""

import contextlib
import http.client
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zs3
from fuzz.examples import CONFIGURATIONS
from support.access_matrix import EXTENSIONS, tables_of
from support.boto import raw_client
from support.checksums import sha256_hex
from support.client import Client, head_bytes, race, tagging
from support.presets import add_key
from support.servers import (
    ACL,
    CHANGED,
    HERE,
    NODE_THAT_LOGS_WRITES,
    Server,
    distributed,
    wait_until,
)
from support.sessions import assume_role
from support.signatures import ADMIN, Signer
from support.users import allow, deny, policy

ALL = "events=s3%3AObjectCreated%3A%2A&events=s3%3AObjectRemoved%3A%2A&ping=10"
LIMITED = ("reader@other", "OTHER", "other-secret")
ENABLED = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


def serve(folder: Path, *options: str, **others: Any) -> Server:
    return Server(
        f"{ACL},{':'.join(LIMITED)}",
        "--extension=events",
        "--bucket=photos,other",
        *options,
        data=folder / "data",
        **others,
    )


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with serve(tmp_path_factory.mktemp("watch"), "--workers=3", "--public-read=other") as server:
        yield server


@pytest.fixture
def s3(server: Server) -> Iterator[Client]:
    with contextlib.closing(server.client("photos")) as client:
        yield client


@contextlib.contextmanager
def listening(s3: Client, path: str = "/photos", query: str = ALL) -> Iterator[Any]:
    with contextlib.closing(http.client.HTTPConnection(s3.host, timeout=10)) as connection:
        connection.request("GET", f"{path}?{query}", headers=s3.signed_head("GET", path, query))
        with connection.getresponse() as response:
            yield response


def next_change(response: Any) -> tuple[str, str]:
    deadline = time.monotonic() + 10
    while not (records := json.loads(response.readline())["Records"]):
        assert time.monotonic() < deadline
    return records[0]["eventName"], records[0]["s3"]["object"]["key"]


def test_a_listener_with_a_chunked_body_is_InvalidRequest(s3: Client) -> None:
    headers = s3.signed_head("GET", "/photos", ALL, {"transfer-encoding": "chunked"})
    request = head_bytes("GET", f"/photos?{ALL}", headers) + b"0\r\n\r\n"
    assert s3.exchange("GET", request).error == "InvalidRequest"


@pytest.mark.slow
def test_a_listener_gets_the_changes_of_all_processes(server: Server, s3: Client) -> None:
    with listening(s3) as response:
        for number in range(12):  # each connection can reach another process
            with contextlib.closing(server.client("photos")) as other:
                other.put(f"a b+/{number}").ok()
        s3.copy("a b+/0", "copy").ok()
        s3.on_key("DELETE", "copy", "tagging").ok()
        s3.delete("copy").ok()
        assert [next_change(response) for _ in range(15)] == [
            *(("s3:ObjectCreated:Put", f"a b+/{number}") for number in range(12)),
            ("s3:ObjectCreated:Copy", "copy"),
            ("s3:ObjectCreated:DeleteTagging", "copy"),
            ("s3:ObjectRemoved:Delete", "copy"),
        ]
    wait_until(lambda: os.listdir(server.data / ".watch") == [".listeners"])
    assert not list(server.data.glob(".watch/.listeners/*/*"))


def test_a_listener_selects_events_and_keys(s3: Client) -> None:
    with listening(s3, query="events=s3%3AObjectRemoved%3A%2A&prefix=in&suffix=.jpg") as response:
        s3.put("in/a.jpg").ok()
        s3.request("DELETE", "/other/in/other.jpg").ok()
        for key in ("in/a.png", "out/a.jpg", "in/a.jpg"):
            s3.delete(key).ok()
        assert next_change(response) == ("s3:ObjectRemoved:Delete", "in/a.jpg")


def test_repeated_events_can_be_signed_in_the_order_of_minio_go(s3: Client) -> None:
    signer, query = Signer(), "events=s3%3A%2A&events=a&ping=10&prefix=my%20cats%2F"
    headers = s3.signed_head("GET", "/photos", query, signer=signer)
    canonical = signer.canonical_request.replace(
        "events=a&events=s3%3A%2A", "events=s3%3A%2A&events=a"
    )
    proof = signer.sign(signer.string_to_sign[:-64] + sha256_hex(canonical.encode()))
    headers["authorization"] = headers["authorization"][:-64] + proof
    with s3.connect() as connection:
        connection.send(head_bytes("GET", f"/photos?{query}", headers))
        assert connection.file.readline() == b"HTTP/1.1 200 OK\r\n"


def test_a_user_gets_only_the_changes_of_buckets_that_the_user_may_list(s3: Client) -> None:
    with listening(s3.using(LIMITED)) as refused, listening(s3, "/missing") as missing:
        assert (refused.status, missing.status) == (403, 404)
    with listening(s3.using(LIMITED), "/") as response:
        s3.put("private").ok()
        s3.request("PUT", "/other/shown").ok()
        assert next_change(response) == ("s3:ObjectCreated:Put", "shown")
    assert s3.unsigned("GET", f"/other?{ALL}").xml.tag == "ListBucketResult"
    assert s3.unsigned("GET", "/other/shown?events=1").status == 200


def test_deleting_a_version_is_reported_as_a_put_while_the_key_has_an_object(s3: Client) -> None:
    s3.bucket = "versions"
    s3.on_bucket("PUT").ok()
    s3.on_bucket("PUT", "versioning", ENABLED).ok()
    answers = [s3.put("k", b"1").ok(), s3.put("k", b"2").ok()]
    with listening(s3, "/versions") as response:
        for answer in [s3.delete("k").ok(), *answers]:
            s3.on_key("DELETE", "k", {"versionId": answer.headers["x-amz-version-id"]}).ok()
        assert [next_change(response)[0][9:] for _ in range(4)] == [
            "Removed:DeleteMarkerCreated",
            "Created:Put",
            "Created:Put",
            "Removed:Delete",
        ]


@pytest.mark.parametrize(
    "options", [["--workers=1"], [*distributed([]), "--gossip-interval-ms=100"]]
)
def test_listeners_delay_neither_other_clients_nor_shutdown(
    tmp_path: Path, options: list[str]
) -> None:
    with serve(tmp_path, *options) as server, contextlib.ExitStack() as running:
        s3 = running.enter_context(contextlib.closing(server.client("photos")))
        responses = [running.enter_context(listening(s3)) for _ in range(5)]
        s3.put("k").ok()
        server.process.terminate()
        assert all(b'"key":"k"' in response.read() for response in responses)
        assert server.process.wait(5) == 0


def test_a_listeners_lease_expires_after_a_crash(tmp_path: Path) -> None:
    path = str(HERE / "tools/extensions/watch.py")
    eager = CHANGED.format(f"zs3.load_extension({path!r})['PING_LOOKS'] = 1")
    with (
        serve(tmp_path, prelude=eager) as server,
        contextlib.closing(server.client("photos")) as s3,
        listening(s3) as response,
    ):
        [lease] = tmp_path.glob(f"data/.watch/**/photos/{response.headers['x-amz-request-id']}")
        first_end = lease.stat().st_mtime
        wait_until(lambda: lease.stat().st_mtime > first_end)  # it is renewed
        s3.put("k").ok()
        assert next_change(response)[1] == "k"
        server.kill()
    os.utime(lease, (lease.stat().st_mtime - 90,) * 2)  # LEASE_SECONDS pass
    with serve(tmp_path) as server, contextlib.closing(server.client("photos")) as s3:
        s3.put("later").ok()
    assert not any(b"later" in each.read_bytes() for each in tmp_path.glob("data/.watch/[!.]*/*"))


def test_a_slow_listener_keeps_its_lease(tmp_path: Path) -> None:
    """Each line takes a third of a lease, by the clock of the server."""
    slow = CHANGED.format("""import time
now, lines, encode = time.time_ns, [], zs3.encode_chunk
time.time_ns = lambda: now() + 30 * 10**9 * len(lines)
def encode_slowly(data):
    if b"eventName" in data:
        lines.append(data)
        while len(lines) in (1, 6) and not os.path.exists(f"data/photos/{len(lines) + 5}"):
            time.sleep(0.01)
    return encode(data)
patch_names(encode_chunk=encode_slowly)""")
    with (
        serve(tmp_path, "--workers=1", prelude=slow) as server,
        contextlib.closing(server.client("photos")) as s3,
        listening(s3) as response,
    ):
        for number in range(7):
            s3.put(str(number)).ok()
        assert [next_change(response)[1] for _ in range(5)] == [*"01234"]
        s3.put("11").ok()
        assert [next_change(response)[1] for _ in range(3)] == ["5", "6", "11"]


def is_mc(path: str | None) -> bool:
    """Midnight Commander has the same name."""
    return (
        bool(path)
        and b"MinIO"
        in subprocess.run([str(path), "--version"], capture_output=True, check=False).stdout
    )


@pytest.mark.skipif(not is_mc(shutil.which("mc")), reason="MinIO's mc is not installed")
def test_mc_keeps_a_directory_up_to_date(server: Server, s3: Client, tmp_path: Path) -> None:
    s3.bucket, folder = "watched", tmp_path / "copy"
    s3.on_bucket("PUT").ok()
    s3.put("before", b"0").ok()
    variables = os.environ | {"MC_HOST_s3": f"http://{ADMIN[1]}:{ADMIN[2]}@{s3.host}"}
    command = ["mc", f"--config-dir={tmp_path}/mc", "mirror", "--watch", "--remove", "--overwrite"]
    with subprocess.Popen([*command, "s3/watched", folder], env=variables) as process:
        try:
            wait_until((folder / "before").exists)
            wait_until(lambda: list(server.data.glob(".watch/.listeners/watched/*")))
            s3.put("a b/c+d.txt", b"1").ok()
            s3.delete("before").ok()
            wait_until((folder / "a b/c+d.txt").exists)
            wait_until(lambda: not (folder / "before").exists())
        finally:
            process.kill()


def test_a_listener_learns_only_what_its_credentials_may_list_and_read(tmp_path: Path) -> None:
    bob = ("anyone", "bob", "secret-of-bob")
    arn = "arn:aws:s3:::photos"
    top = {"StringEquals": {"s3:prefix": "", "s3:delimiter": "/"}}
    tagged = {"StringEquals": {"s3:ExistingObjectTag/shared": "yes"}}
    statements = [
        {"Action": "s3:ListBucket", "Resource": arn, "Condition": top},
        {"Action": "s3:GetObject", "Resource": f"{arn}/*", "Condition": tagged},
    ]
    policy = [each | {"Effect": "Allow", "Principal": {"AWS": "bob"}} for each in statements]
    flags = f"{ACL},{':'.join(bob)}", "--extension=watch", "--bucket=photos"
    with Server(*flags, data=tmp_path / "data") as server:
        s3 = server.client("photos")
        s3.on_bucket("PUT", "policy", json.dumps({"Statement": policy}).encode()).ok()
        query = "delimiter=%2F&events=s3%3A%2A&prefix="
        with contextlib.closing(http.client.HTTPConnection(s3.host, timeout=30)) as connection:
            signed = s3.using(bob).signed_head("GET", "/photos", query)
            connection.request("GET", f"/photos?{query}", headers=signed)
            response = connection.getresponse()
            s3.put("ann/diary", x_amz_meta_note="in a folder").ok()
            s3.put("top", x_amz_meta_note="private").ok()
            s3.put("top", x_amz_meta_note="shared", x_amz_tagging="shared=yes").ok()
            first, second = (json.loads(response.readline())["Records"][0] for _ in range(2))
        s3.close()
    assert first["s3"]["object"]["key"] == "top" and "private" not in str(first)
    assert ADMIN[1] not in str(first)
    assert second["s3"]["object"]["userMetadata"] == {"X-Amz-Meta-Note": "shared"}


def test_only_the_admins_of_a_bucket_see_who_wrote_to_it(tmp_path: Path) -> None:
    sees_writer = {"admin": True, "admin@photos": True, "admin@other": False, "writer": False}
    users = [(role, f"user{number}", "secret") for number, role in enumerate(sees_writer)]
    acl = ",".join([ACL, *map(":".join, users)])
    flags = "--extension=watch", "--bucket=photos,other", "--public-read=photos"
    with Server(acl, *flags, data=tmp_path / "data") as server:
        s3 = server.client("photos")
        for user in users:
            for path in ("/photos", "/"):
                with listening(s3.using(user), path, "events=s3%3A%2A") as response:
                    s3.put("k").ok()
                    line = response.readline().decode()
                assert (ADMIN[1] in line) == ("127.0.0.1" in line) == sees_writer[user[0]]
        s3.close()


def test_a_websites_links_can_have_the_parameters_of_a_listener(server: Server) -> None:
    with contextlib.closing(server.client("other")) as site:
        site.on_bucket("PUT", "website", CONFIGURATIONS["website"].encode()).ok()
        site.put("k", b"index").ok()
        for query in ("ping=1", "suffix=a", "ping", "events=1&ping=&suffix="):
            assert site.unsigned("GET", f"/other/?{query}").body == b"index", query
        site.on_bucket("DELETE", "website").ok()
        site.delete("k").ok()


def test_no_bundled_extension_takes_a_parameter_away_from_websites() -> None:
    api = tables_of(*EXTENSIONS)
    assert api.parameters | api.subresources == zs3.API.parameters | zs3.API.subresources


@pytest.fixture
def root() -> Iterator[Client]:
    with zs3.start(extension="users,temporary-keys,watch") as server:
        yield raw_client(server)


def status_of(s3: Client, query: str = ALL) -> int:
    with listening(s3, query=query) as response:
        return response.status


def test_an_applications_key_can_watch_exactly_what_it_may_list(root: Client) -> None:
    team = add_key(root, "team", preset="read-only", prefix="a")
    with listening(team, query=f"{ALL}&prefix=a%2F") as response:
        root.put("b/other").ok()
        root.put("a/own").ok()
        assert next_change(response) == ("s3:ObjectCreated:Put", "a/own")
    for s3 in (team, add_key(root, "app"), add_key(root, "camera", preset="append-only")):
        for prefix in ("prefix=", "prefix=a%2F", "prefix=b%2F", "prefix=%2A"):
            assert status_of(s3, f"{ALL}&{prefix}") == s3.on_bucket("GET", prefix).status


def test_a_deny_keeps_an_applications_key_from_watching(root: Client) -> None:
    app = add_key(root, "app")
    for action, status in ("ListenBucketNotification", 403), ("PutObject", 200):
        assert status_of(assume_role(app, policy(allow("*"), deny(action)))) == status
    with listening(app) as response:
        denial = policy(deny("ListBucket", "photos") | {"Principal": "*"})
        root.on_bucket("PUT", "policy", json.dumps(denial).encode()).ok()
        root.put("private").ok()
        assert b"private" not in response.read()  # the stream ends cleanly
    assert status_of(app) == 403


@pytest.mark.parametrize("query", ["", "tagging"])
def test_the_sequencer_orders_a_change_that_another_change_overtakes(
    tmp_path: Path, query: str
) -> None:
    (tmp_path / "overtake.py").write_text("""import zs3
@zs3.step(zs3.CHANGING, lambda traits: "x-overtake" in traits.headers)
def delete_afterwards(request, change, *arguments):
    result = change(*arguments)
    if request.method == "PUT":
        deletion = zs3.request_for(request, request.key, "")
        zs3.make_change(deletion, request.store.delete_object, zs3.NO_CONDITION)
    return result""")
    with zs3.start(bucket="photos", extension=f"watch,{tmp_path}/overtake.py") as server:
        s3 = raw_client(server)
        s3.put("k").ok()
        with listening(s3, query=ALL.removesuffix("&ping=10")) as response:
            s3.on_key("PUT", "k", query, tagging([]), {"x-overtake": "1"}).ok()
            deleted, created = (json.loads(response.readline())["Records"][0] for _ in range(2))
    assert deleted["eventName"] == "s3:ObjectRemoved:Delete"
    assert created["s3"]["object"]["sequencer"] < deleted["s3"]["object"]["sequencer"]


@pytest.mark.slow
def test_a_listener_gets_each_deletion_of_a_clusters_batch(tmp_path: Path) -> None:
    options = ACL, "--extension=watch", "--bucket=photos", *distributed([])
    with (
        Server(*options, data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        s3.put("a").ok()
        with listening(s3) as response:
            s3.delete_objects("aba").ok()
            assert sorted(next_change(response)[1] for _ in range(3)) == ["a", "a", "b"]


@pytest.mark.slow
def test_a_listener_does_not_make_a_clusters_writes_of_one_key_retry(tmp_path: Path) -> None:
    options = ACL, "--extension=watch", "--bucket=photos", *distributed([])
    with Server(*options, data=tmp_path / "data", prelude=NODE_THAT_LOGS_WRITES) as server:

        def upload(_: int) -> Any:
            with contextlib.closing(server.client("photos")) as s3:
                return s3.put("k").ok()

        with listening(server.client("photos")):
            race(20, upload)
    assert server.log.count("applying a write") == 20
