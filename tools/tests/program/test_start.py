"""zs3.start(): a server in the process of a test."""

import contextlib
import ctypes
import gc
import os
import re
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zs3
from ports import reserve_port
from support.patches import patch_zs3
from support.servers import HERE

boto3 = pytest.importorskip("boto3", reason="boto3, which start() returns a client of, is missing")


def resources(folder: Path) -> tuple[set[threading.Thread], list[str], list[str], list[object]]:
    """Threads, open files and sockets, files in a directory, and signal handlers of this
    process."""
    gc.collect()
    names = os.listdir("/proc/self/fd")
    paths = [path for name in names if os.path.exists(path := f"/proc/self/fd/{name}")]
    handlers = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
    return set(threading.enumerate()), sorted(map(os.readlink, paths)), os.listdir(folder), handlers


@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/proc/self/fd"), reason="the system has no /proc/self/fd")
def test_20_starts_and_stops_leave_no_thread_file_or_socket(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    zs3.brief_cache.cache_clear()  # it keeps earlier tests' stores open, until a server stops
    before = resources(tmp_path)
    for number in range(20):
        with zs3.start(bucket="photos") as server:
            s3 = server.client()
            s3.put_object(Bucket="photos", Key="number", Body=b"%d" % number)
            assert s3.get_object(Bucket="photos", Key="number")["Body"].read() == b"%d" % number
    assert resources(tmp_path) == before


def test_servers_that_run_at_once_have_their_own_objects():
    with zs3.start(bucket="photos") as first, zs3.start(bucket=["photos", "music"]) as second:
        first.client().put_object(Bucket="photos", Key="cat.txt", Body=b"meow")
        assert second.client().list_objects_v2(Bucket="photos")["KeyCount"] == 0
        assert len(second.client().list_buckets()["Buckets"]) == 2


def test_reset_leaves_only_the_configured_buckets_and_empties_them():
    with zs3.start(bucket="photos") as server:
        s3 = server.client()
        s3.create_bucket(Bucket="music")
        s3.create_multipart_upload(Bucket="photos", Key="video")
        s3.put_object(Bucket="photos", Key="cat.txt", Body=b"meow")
        server.reset()
        assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["photos"]
        assert s3.list_objects_v2(Bucket="photos")["KeyCount"] == 0
        assert "Uploads" not in s3.list_multipart_uploads(Bucket="photos")


@pytest.mark.skipif(sys.platform == "win32", reason="creating a link needs a privilege")
@pytest.mark.parametrize("link", ["linked", "photos/samples", "photos/deep/samples"])
def test_reset_removes_a_link_but_not_the_files_behind_it(tmp_path, link):
    (tmp_path / "samples").mkdir()
    (tmp_path / "samples/cat.txt").write_text("meow")
    with zs3.start(bucket="photos", data_dir=tmp_path / "data") as server:
        (tmp_path / "data" / link).parent.mkdir(exist_ok=True)
        (tmp_path / "data" / link).symlink_to(tmp_path / "samples")
        server.reset()
        s3 = server.client()
        assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["photos"]
        assert s3.list_objects_v2(Bucket="photos")["KeyCount"] == 0
    assert (tmp_path / "samples/cat.txt").read_text() == "meow"


def test_reset_succeeds_during_uploads():
    with zs3.start(bucket="photos") as server, ThreadPoolExecutor() as pool:
        s3, stopped = server.client(), threading.Event()
        missing = s3.exceptions.NoSuchBucket

        def upload():
            while not stopped.is_set():
                with contextlib.suppress(missing):
                    s3.put_object(Bucket="photos", Key="folder/cat.txt", Body=b"meow")

        try:
            uploads = [pool.submit(upload) for _ in range(4)]
            for _ in range(20):
                server.reset()
        finally:
            stopped.set()
        for each in uploads:
            each.result()
        assert len(s3.list_buckets()["Buckets"]) == 1


def test_stop_keeps_a_directory_given_as_data_dir(tmp_path):
    with zs3.start(bucket="photos", data_dir=tmp_path) as server:
        server.client().put_object(Bucket="photos", Key="cat.txt", Body=b"meow")
    assert (tmp_path / "photos" / "cat.txt").read_bytes() == b"meow"
    with zs3.start(data_dir=tmp_path) as server:
        assert server.client().head_object(Bucket="photos", Key="cat.txt")["ContentLength"] == 4


def test_a_list_option_accepts_path_objects(tmp_path):
    (tmp_path / "empty.py").touch()
    with zs3.start(extension=[tmp_path / "empty.py"], own_process=True) as server:
        assert server.client().list_buckets()["Buckets"] == []


@pytest.mark.slow
def test_stop_closes_a_download_that_the_client_does_not_read():
    server = zs3.start(bucket="photos")
    s3, before = server.client(), time.monotonic()
    s3.put_object(Bucket="photos", Key="large", Body=bytes(20_000_000))
    answer = s3.get_object(Bucket="photos", Key="large")
    server.stop()
    server.stop()  # without effect
    assert time.monotonic() - before < zs3.SHUTDOWN_SECONDS / 2
    answer["Body"].close()


def test_the_client_has_an_admins_credentials():
    keys = "reader:reader-key:reader-secret,admin:admin-key:admin-secret"
    with zs3.start(acl=keys) as server:
        server.client().create_bucket(Bucket="photos")
        assert server.environment["AWS_ACCESS_KEY_ID"] == "admin-key"


@pytest.mark.slow
def test_the_environment_overrides_existing_variables_for_s3_only(monkeypatch):
    """The existing variables come from a shell with temporary credentials and other endpoints."""
    with zs3.start() as other, zs3.start(bucket="photos") as server:
        before = {
            "AWS_ENDPOINT_URL": other.url,
            "AWS_ENDPOINT_URL_S3": other.url,
            "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "true",
            "AWS_SECURITY_TOKEN": "testing",
            "AWS_SESSION_TOKEN": "testing",
            "AWS_ACCESS_KEY_ID": "testing",
            "AWS_CREDENTIAL_EXPIRATION": "2020-01-01T00:00:00Z",
        }
        for name, value in (before | server.environment).items():
            monkeypatch.setenv(name, value)
        session = boto3.Session()
        assert session.client("s3").list_buckets()["Buckets"][0]["Name"] == "photos"
        assert session.client("sqs").meta.endpoint_url == other.url


@pytest.mark.slow
@pytest.mark.parametrize(
    "given, region",
    [
        ({"AWS_DEFAULT_REGION": "eu-central-1"}, "eu-central-1"),
        ({"AWS_REGION": "eu-west-1"}, "eu-west-1"),
        ({}, "us-east-1"),
    ],
)
def test_the_environment_keeps_the_region_of_the_test_suite(given, region, monkeypatch):
    """Otherwise, moto does not find what a test has made in another service."""
    for name in ("AWS_DEFAULT_REGION", "AWS_REGION"):
        monkeypatch.delenv(name, raising=False)
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    with zs3.start(bucket="photos") as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        assert boto3.Session().client("dynamodb").meta.region_name == region
        assert os.environ["AWS_REGION"] == region
        assert boto3.Session().client("s3").list_buckets()["Buckets"][0]["Name"] == "photos"


@pytest.mark.parametrize(
    "service, operation",
    [
        ("sts", "get_caller_identity"),
        ("sqs", "list_queues"),
        ("dynamodb", "list_tables"),
        ("lambda", "list_functions"),
        ("ec2", "describe_instances"),
    ],
)
def test_other_services_get_an_error_that_their_clients_show(service, operation):
    with zs3.start() as server:
        keys = {"aws_access_key_id": "any", "aws_secret_access_key": "any"}
        client = boto3.client(service, endpoint_url=server.url, region_name="eu-west-1", **keys)
        with pytest.raises(
            Exception, match=rf": This server implements only S3, not {service}\. Set "
        ):
            getattr(client, operation)()


@pytest.mark.slow
def test_a_conditional_complete_fails_if_another_write_came_in_between(tmp_path):
    """The other write may have the same content, so the ETag does not reveal it."""
    with zs3.start(bucket="photos") as server:
        s3, place = server.client(), {"Bucket": "photos", "Key": "cat.jpg"}

        def upload(body, before, between=None):
            started = s3.create_multipart_upload(**place)["UploadId"]
            part = {"PartNumber": 1, "UploadId": started}
            etag = s3.upload_part(**place, **part, Body=body)["ETag"]
            if between:
                s3.put_object(**place, Body=between)
            parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
            return s3.complete_multipart_upload(
                **place, UploadId=started, IfMatch=before, MultipartUpload=parts
            )["ETag"]

        old = s3.put_object(**place, Body=b"old")["ETag"]
        for between, code in ((b"old", "ConditionalRequestConflict"), (b"b", "PreconditionFailed")):
            with pytest.raises(s3.exceptions.ClientError, match=f"{code}"):
                upload(b"new", old, between)
            assert s3.get_object(**place)["Body"].read() == between
        assert s3.head_object(**place)["ETag"] != upload(b"new", s3.head_object(**place)["ETag"])
        assert s3.get_object(**place)["Body"].read() == b"new"


def test_copying_an_object_over_the_size_limit_is_InvalidRequest(monkeypatch):
    patch_zs3(monkeypatch, "MAX_PUT_BYTES", 5)
    with zs3.start(bucket="photos") as server:
        s3 = server.client()
        s3.put_object(Bucket="photos", Key="5", Body=b"12345")
        s3.copy_object(Bucket="photos", Key="copy", CopySource="photos/5")
        patch_zs3(monkeypatch, "MAX_PUT_BYTES", 4)
        with pytest.raises(s3.exceptions.ClientError, match=r"InvalidRequest.*allowable size.* 4$"):
            s3.copy_object(Bucket="photos", Key="copy", CopySource="photos/5")


def test_encryption_and_transition_configurations_are_stored_without_effect():
    """They correspond to the headers that cloud_headers accepts for objects."""
    encryption = {
        "Rules": [
            {
                "ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"},
                "BlockedEncryptionTypes": {"EncryptionType": ["SSE-C"]},
                "BucketKeyEnabled": True,
            }
        ]
    }
    moves = [{"Days": 30, "StorageClass": "STANDARD_IA"}, {"Days": 90, "StorageClass": "GLACIER"}]
    old = [{"NoncurrentDays": 30, "StorageClass": "GLACIER"}]
    rule = {"ID": "a", "Status": "Enabled", "Filter": {"Prefix": ""}, "Transitions": moves}
    rules = {
        "Rules": [
            rule,
            rule | {"ID": "b", "Expiration": {"Days": 365}, "NoncurrentVersionTransitions": old},
        ]
    }
    with zs3.start(bucket="photos") as server:
        s3, place = server.client(), {"Bucket": "photos"}
        s3.put_bucket_encryption(**place, ServerSideEncryptionConfiguration=encryption)
        s3.put_bucket_lifecycle_configuration(**place, LifecycleConfiguration=rules)
        found = s3.get_bucket_encryption(**place)["ServerSideEncryptionConfiguration"]
        assert found == encryption
        assert s3.get_bucket_lifecycle_configuration(**place)["Rules"] == rules["Rules"]
        written = s3.put_object(**place, Key="a", Body=b"meow")
        assert 'rule-id="b"' in written["Expiration"]
        upload = place | {"Key": "parts"}
        upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
        part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1)["ETag"]}
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
        s3.copy_object(**place, Key="copy", CopySource="photos/a")
        for key in ("a", "parts", "copy"):  # the default encryption of the bucket
            assert s3.head_object(**place, Key=key)["ServerSideEncryption"] == "AES256"
        s3.delete_bucket_encryption(**place)
        assert s3.get_bucket_encryption(**place)["ServerSideEncryptionConfiguration"] != encryption
        encryption["Rules"][0]["ApplyServerSideEncryptionByDefault"]["SSEAlgorithm"] = "aws:kms"
        moves[0]["StorageClass"] = "CHEAP"
        with pytest.raises(s3.exceptions.ClientError, match="NotImplemented"):
            s3.put_bucket_encryption(**place, ServerSideEncryptionConfiguration=encryption)
        with pytest.raises(s3.exceptions.ClientError, match="MalformedXML"):
            s3.put_bucket_lifecycle_configuration(**place, LifecycleConfiguration=rules)


def test_unsupported_bucket_configurations_accept_only_their_default_value():
    """Applications send the default to turn off notifications and logging."""
    with zs3.start(bucket="photos") as server:
        s3, place = server.client(), {"Bucket": "photos"}
        s3.put_bucket_notification_configuration(**place, NotificationConfiguration={})
        s3.put_bucket_logging(**place, BucketLoggingStatus={})
        s3.put_bucket_accelerate_configuration(
            **place, AccelerateConfiguration={"Status": "Suspended"}
        )
        s3.put_bucket_request_payment(**place, RequestPaymentConfiguration={"Payer": "BucketOwner"})
        with pytest.raises(s3.exceptions.ClientError, match="NotImplemented"):
            s3.put_bucket_request_payment(
                **place, RequestPaymentConfiguration={"Payer": "Requester"}
            )
        target = {"TargetBucket": "photos", "TargetPrefix": ""}
        with pytest.raises(s3.exceptions.ClientError, match="NotImplemented"):
            s3.put_bucket_logging(**place, BucketLoggingStatus={"LoggingEnabled": target})


def test_boto3_copies_a_large_object_with_its_annotations():
    """boto3 lists the annotations after the copy. There are none."""
    with zs3.start(bucket="photos") as server:
        s3 = server.client()
        s3.put_object(Bucket="photos", Key="a", Body=bytes(9_000_000))
        s3.copy({"Bucket": "photos", "Key": "a"}, "photos", "copy", {"AnnotationDirective": "COPY"})
        assert s3.head_object(Bucket="photos", Key="copy")["ContentLength"] == 9_000_000
        with pytest.raises(s3.exceptions.ClientError, match="NoSuchAnnotation"):
            s3.get_object_annotation(Bucket="photos", Key="a", AnnotationName="x")


def test_each_sub_resource_of_the_sdk_is_known():
    """Otherwise, a request for an unsupported operation would run the plain operation."""
    model = boto3.client("s3", region_name="us-east-1").meta.service_model
    for name in model.operation_names:
        query = model.operation_model(name).http["requestUri"].partition("?")[2]
        asked = {each for each in query.split("&") if each and "=" not in each}
        assert asked <= zs3.API.subresources | {"versionId"}, name


def test_clients_bypass_a_configured_http_proxy(monkeypatch):
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", "intranet")
    with zs3.start(bucket="photos") as server:
        assert server.client().list_buckets()["Buckets"]
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        assert boto3.Session().client("s3").list_buckets()["Buckets"]
        assert os.environ["NO_PROXY"] == "intranet,127.0.0.1"


@pytest.mark.heavy
def test_own_process_serves_a_library_that_holds_the_gil_while_it_waits(tmp_path):
    """PyDLL holds the GIL during a call, and a long switch interval holds it between calls."""
    text = """if True:
        import ctypes, socket, sys, zs3
        with zs3.start(bucket="photos", public_read="photos", own_process=True) as server:
            server.client().put_object(Bucket="photos", Key="a", Body=b"meow")
            connection = socket.create_connection(("127.0.0.1", int(server.url[17:])))
            request = b"GET /photos/a HTTP/1.1\\r\\nHost: localhost\\r\\n\\r\\n"
            answer, library = ctypes.create_string_buffer(12), ctypes.PyDLL(None)
            sys.setswitchinterval(100)
            library.send(connection.fileno(), request, len(request), 0)
            library.recv(connection.fileno(), answer, 12, 0)
            print(answer.raw.decode())
        """
    assert run_program(text, tmp_path) == "HTTP/1.1 200\n"


def test_a_server_in_its_own_process_has_the_same_interface(tmp_path):
    buckets = (name for name in ("photos", "music"))
    with zs3.start(bucket=buckets, data_dir=tmp_path, own_process=True) as server:
        s3 = server.client()
        s3.put_object(Bucket="photos", Key="cat.txt", Body=b"meow")
        assert (tmp_path / "photos/cat.txt").read_bytes() == b"meow"
        s3.create_bucket(Bucket="others")
        server.reset()
        assert [each["Name"] for each in s3.list_buckets()["Buckets"]] == ["music", "photos"]
        assert s3.list_objects_v2(Bucket="photos")["KeyCount"] == 0
        with pytest.raises(ChildProcessError):
            zs3.start(port=int(server.url[17:]), own_process=True)
    server.stop()  # without effect
    with pytest.raises(ValueError, match="argument --bucket"):
        zs3.start(bucket="No", own_process=True)


def test_a_server_in_its_own_process_exits_when_its_parent_is_killed(tmp_path):
    text = """if True:
        import os, signal, time, zs3
        print(zs3.start(bucket="photos", own_process=True).url, flush=True)
        if os.fork():
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(60)  # the other process goes on
        """
    environment = os.environ | {"TMPDIR": str(tmp_path), "PYTHONPATH": str(HERE)}
    command = [sys.executable, "-c", text]
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as program:
        assert program.stdout.readline().startswith("http://127.0.0.1:")
        program.wait()
        deadline = time.monotonic() + 30
        while os.listdir(tmp_path) and time.monotonic() < deadline:
            time.sleep(0.05)
        os.killpg(program.pid, signal.SIGKILL)
    assert os.listdir(tmp_path) == []


@pytest.mark.heavy
def test_a_process_that_is_forked_during_start_does_not_keep_the_server(tmp_path):
    """The forked process inherits the other end of the server's standard input."""
    began, forks = threading.Event(), []

    def fork():
        began.set()
        while not started:
            if (pid := os.fork()) == 0:
                time.sleep(30)
                os._exit(0)
            forks.append(pid)
            time.sleep(0.05)

    started = []
    thread = threading.Thread(target=fork)
    thread.start()
    began.wait()
    try:
        server = zs3.start(bucket="photos", own_process=True, port=reserve_port())
        started.append(server)
        thread.join()
        before = time.monotonic()
        server.stop()
        assert time.monotonic() - before < 10
    finally:
        started.append(None)
        thread.join()
        for pid in forks:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    with pytest.raises(OSError):
        urllib.request.urlopen(server.url)


def transfer(server):
    """Put and get a large object, with a client that has no connection yet."""
    s3, body = server.client(), os.urandom(10_000_000)
    s3.put_object(Bucket="photos", Key="large", Body=body)
    assert s3.get_object(Bucket="photos", Key="large")["Body"].read() == body


@pytest.mark.slow
def test_the_server_works_while_the_clocks_are_frozen(monkeypatch):
    """As with freezegun, which also replaces the clock that socketserver has imported."""
    monkeypatch.setattr(time, "monotonic", lambda: 1704067200.0)
    monkeypatch.setattr(socketserver, "time", time.monotonic)
    monkeypatch.setattr(time, "sleep", lambda seconds: pytest.fail("a thread of zs3 slept"))
    with zs3.start(bucket="photos") as server:
        transfer(server)
        download = server.client().get_object(Bucket="photos", Key="large")
    download["Body"].close()


def test_a_default_socket_timeout_and_a_chdir_do_not_affect_the_server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = socket.getdefaulttimeout()
    socket.setdefaulttimeout(0.1)
    try:
        with zs3.start(bucket="photos", data_dir="data") as server:
            monkeypatch.chdir("/")
            transfer(server)
            with socket.create_connection(("127.0.0.1", int(server.url[17:])), timeout=9) as idle:
                time.sleep(0.3)
                idle.sendall(b"GET /_zs3/health HTTP/1.1\r\nHost: localhost\r\n\r\n")
                assert idle.recv(12) == b"HTTP/1.1 200"
    finally:
        socket.setdefaulttimeout(before)
    assert os.path.getsize(tmp_path / "data/photos/large") == 10_000_000


def run_program(text, folder, *flags):
    """Run a program that uses zs3, with `folder` for temporary files. Returns its output."""
    command = [sys.executable, *flags, "-c", text]
    environment = os.environ | {"TMPDIR": str(folder), "PYTHONPATH": str(HERE)}
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr, os.listdir(folder)) == (0, "", [])
    return done.stdout


def test_a_server_that_is_never_stopped_exits_quietly_with_the_process(tmp_path):
    text = """if True:
        import atexit, http.client
        atexit.register(lambda: client.close())  # after the server has ended
        import zs3
        client = http.client.HTTPConnection(zs3.start(bucket="photos").url[7:])
        client.request("GET", "/_zs3/health")
        print(client.getresponse().read().decode())
        """
    assert "ok" in run_program(text, tmp_path, "-X", "dev", "-W", "error")


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="the system has no fork()")
def test_a_forked_process_does_not_keep_a_nodes_directory_locked(tmp_path):
    pytest.importorskip("blake3")
    options = {"distributed": True, "data_dir": tmp_path / "node", "bucket": "photos"}
    server = zs3.start(**options)
    if not (child := os.fork()):
        time.sleep(60)
        os._exit(0)
    try:
        server.stop()
        before = time.monotonic()
        zs3.start(**options).stop()
        assert time.monotonic() - before < 5
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


@pytest.mark.heavy
@pytest.mark.parametrize("is_node", [False, True])
def test_uploads_from_atexit_handlers_are_stored(is_node, tmp_path):
    """At exit, Python's thread pools accept no more jobs."""
    text = """if True:
        import atexit, zs3
        server = zs3.start(bucket="logs", min_part_size=1, distributed=IS_NODE)
        before = server.client()
        before.list_buckets()
        def send(s3, name):
            names = {"Bucket": "logs", "Key": name}
            s3.put_object(**names, Body=bytes(3_000_000))
            s3.copy_object(**names | {"Key": name + "-copy"}, CopySource=f"logs/{name}")
            upload = names | {"UploadId": s3.create_multipart_upload(**names)["UploadId"]}
            part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1)["ETag"]}
            s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
            print(*(found["Key"] for found in s3.list_objects_v2(Bucket="logs")["Contents"]))
        atexit.register(lambda: send(server.client(), "new"))
        atexit.register(send, before, "before")
        """
    assert run_program(text.replace("IS_NODE", str(is_node)), tmp_path).splitlines() == [
        "before before-copy",
        "before before-copy new new-copy",
    ]


@pytest.mark.heavy
@pytest.mark.parametrize(
    "module, change",
    [("gevent.monkey", "patch_all()"), ("freezegun", "freeze_time('2024-01-01').start()")],
)
def test_the_server_works_in_a_process_that_another_module_has_patched(module, change, tmp_path):
    pytest.importorskip(module)
    text = f"""if True:
        import {module}
        {module}.{change}
        import http.client, urllib.request, zs3
        with zs3.start(bucket="photos") as server:
            s3 = server.client()
            s3.put_object(Bucket="photos", Key="large", Body=bytes(10_000_000))
            print(len(s3.get_object(Bucket="photos", Key="large")["Body"].read()))
            link = s3.generate_presigned_url("get_object", dict(Bucket="photos", Key="large"))
            print(len(urllib.request.urlopen(link).read()))
            idle = http.client.HTTPConnection(server.url[7:])
            idle.request("GET", "/_zs3/health")
            idle.getresponse().read()
        """
    assert run_program(text, tmp_path) == "10000000\n10000000\n"


@pytest.mark.heavy
def test_forked_processes_neither_stop_the_server_nor_keep_its_port(tmp_path):
    text = f"""if True:
        import os, signal, socket, sys, zs3
        with zs3.start(bucket="photos", port={reserve_port()}) as server:
            if not os.fork():
                sys.exit()  # leaves the block, and calls the functions of atexit
            os.wait()
            print(server.client().list_buckets()["Buckets"][0]["Name"])
            child = os.fork() or signal.pause()
        try:
            socket.create_connection(("127.0.0.1", int(server.url[17:])))
        except ConnectionRefusedError:
            print("refused")
        os.kill(child, signal.SIGKILL)
        """
    silent = ("-W", "ignore::DeprecationWarning")  # of a fork with threads, from Python 3.12
    assert run_program(text, tmp_path, *silent) == "photos\nrefused\n"


def test_StartOptions_has_the_options_of_the_command_line():
    names = {option.name.replace("-", "_") for option in zs3.OPTIONS} - {"check", "forget"}
    assert zs3.StartOptions.__annotations__.keys() == names


@pytest.mark.parametrize(
    "options, message",
    [
        ({"bucket": "No"}, "argument --bucket: 'No' is not a valid bucket name"),
        ({"buckets": "photos"}, "unrecognized arguments: --buckets=..."),
        ({"workers": "many"}, "argument --workers: "),
        ({"page": False}, "unknown option: page"),
        ({"pages": None, "own_process": True}, "unknown option: pages"),
    ],
)
def test_a_wrong_option_is_a_ValueError(options, message, tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with pytest.raises(ValueError, match=re.escape(message)):
        zs3.start(**options)
    assert capfd.readouterr() == ("", "")
    assert os.listdir(tmp_path) == []


def test_an_unknown_option_is_named_without_the_secret_in_its_url():
    with pytest.raises(ValueError, match=r"--offsite=\.\.\.$"):
        zs3.start(offsite="http://key:secret@host")


@pytest.mark.skipif(sys.platform != "linux", reason="does not apply: calls the C library of Linux")
def test_stop_does_not_wait_for_a_child_that_a_c_library_has_forked():
    libc = ctypes.PyDLL(None)  # keeps the GIL, and runs none of Python's hooks for forks
    server = zs3.start()
    if not (child := libc.fork()):
        libc.sleep(30)
        libc._exit(0)
    server.stop()
    os.kill(child, signal.SIGKILL)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
