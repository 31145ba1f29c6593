"""The command line: flags, variables, the banner, --check, the logs."""

import ast
import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import types
from pathlib import Path

import pytest

import zs3
from ports import reserve_port
from support.client import ORIGIN, Client, preflight
from support.servers import ACL, CHANGED, HERE, Server, program, reachable, run_zs3
from support.signatures import ADMIN, percent, presign
from zs3_tools.program.arguments import parse_arguments, read_arguments
from zs3_tools.program.data_directory import prepare_folder
from zs3_tools.server.storage.store import ServerStore


def test_the_default_minimum_part_size_is_5_mib(
    folder: Path,
) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        for size in ((5 << 20) - 1, 5 << 20):
            number = s3.create_upload("k")
            etags = [s3.put_part("k", number, n, bytes(size // n)).ok().etag for n in (1, 100)]
            answer = s3.complete("k", number, list(zip((1, 100), etags, strict=True)))
            assert answer.error == "EntityTooSmall" if size < 5 << 20 else answer.ok()
        s3.close()


@pytest.mark.parametrize(
    "flags", [[], ["--cors-origin=*"], ["--cors-origin=https://a.example,https://b.example"]]
)
def test_cors_origin_allows_only_the_listed_origins(folder: Path, flags: list[str]) -> None:
    with Server(ACL, "--bucket=bucket", *flags, data=folder) as server:
        s3 = server.client("bucket")
        for origin in ("https://a.example", "https://b.example", "https://c.example"):
            allowed = bool(flags) and ("*" in flags[0] or origin in flags[0])
            assert preflight(s3, origin).status == (200 if allowed else 403)
            assert ("access-control-allow-origin" in s3.get("k", origin=origin).headers) == allowed
        s3.close()


FLAG_NAMES = [
    "--port", "--host", "--data-dir", "--acl", "--public-read", "--bucket", "--cors-origin",
    "--domain", "--workers",
    "--fsync", "--min-part-size", "--upload-expiry", "--log-format", "--quiet", "--version",
    "--check",
]  # fmt: skip


def test_help_names_every_flag_and_its_environment_variable() -> None:
    answer = run_zs3("--help")
    assert answer.returncode == 0 and answer.stderr == ""
    for flag in FLAG_NAMES:
        assert flag in answer.stdout
    assert "ZS3_" in answer.stdout and "MINIO_ROOT_USER" in answer.stdout


def test_the_version_flag_prints_a_version() -> None:
    answer = run_zs3("--version")
    assert answer.returncode == 0 and re.search(r"\d+\.\d+", answer.stdout)


BAD_COMMANDS = [
    ["--no-such-flag"], ["stray"], ["--port=many"], ["--port=70000"], ["--port=-1"],
    ["--acl=king:a:b"],
    ["--acl=admin:a"], ["--acl=admin"], ["--acl=admin::b"], ["--acl=admin:a:b,reader:a:c"],
    ["--log-format=xml"],
    ["--workers=0"], ["--workers=x"], ["--min-part-size=-1"], ["--min-part-size=x"],
    ["--upload-expiry=-1"],
    ["--bucket=UPPER"], ["--public-read=no_bucket"],
]  # fmt: skip


@pytest.mark.parametrize("arguments", BAD_COMMANDS, ids=" ".join)
def test_a_flag_that_is_unknown_or_has_a_bad_value_is_rejected(
    arguments: list[str], folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        zs3.main([f"--data-dir={folder}", *arguments])
    assert ended.value.code == 2 and "zs3: error: " in capsys.readouterr().err
    assert not folder.exists()


@pytest.mark.parametrize(
    ("arguments", "folder"),
    [([], "data"), (["--port=9001"], "data"), (["--distributed"], "data"),
     (["--distributed", "--port=9001"], "data-9001"),
     (["--distributed", "--port=9001", "--data-dir=here"], "here")],
)  # fmt: skip
def test_each_mode_has_its_default_data_directory(
    arguments: list[str], folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("ZS3_DATA_DIR", raising=False)
    assert parse_arguments(arguments).data_dir == folder


def test_flags_may_come_from_the_environment(folder: Path) -> None:
    environment = {
        "ZS3_ACL": ACL.removeprefix("--acl="), "ZS3_BUCKET": "one-bucket,two-bucket",
        "ZS3_PUBLIC_READ": "one-bucket",
        "ZS3_LOG_FORMAT": "json", "ZS3_MIN_PART_SIZE": "10",
    }  # fmt: skip
    with Server(data=folder, environment=environment) as server:
        s3 = server.client("one-bucket")
        assert s3.service().texts("Buckets/Bucket/Name") == ["one-bucket", "two-bucket"]
        s3.multipart("k", [b"0123456789", b"x"]).ok()
        assert s3.unsigned("GET", "/one-bucket/k").ok().body == b"0123456789x"
        s3.close()
        json.loads(server.wait_for_line('"GET"|GET /one-bucket/k'))
    answer = run_zs3("--help", ZS3_PORT="many")
    assert answer.returncode in (0, 2) and "Traceback" not in answer.stderr


@pytest.mark.parametrize("variable", ["ZS3_PORT", "ZS3_ACL", "ZS3_QUIET", "ZS3_MIN_PART_SIZE"])
def test_an_error_names_the_variable_with_the_wrong_value(
    variable: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(variable, "many")
    with pytest.raises(SystemExit):
        parse_arguments([])
    assert f"zs3: error: {variable}" in capsys.readouterr().err
    with pytest.raises(SystemExit) as stop:
        parse_arguments(["--help"])
    assert stop.value.code == 0


def test_a_ZS3_PORT_set_by_a_kubernetes_service_is_ignored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("ZS3_PORT", "tcp://10.96.0.12:9000")
    assert parse_arguments([]).port == 9000
    monkeypatch.setenv("ZS3_PORT", "9001")
    assert parse_arguments([]).port == 9001


@pytest.mark.parametrize(
    ("replicas", "taken"), [(1, True), (3, True), (19, True), (2, False), (21, False), (0, False)]
)
def test_the_number_of_replicas_must_be_odd(replicas: int, taken: bool) -> None:
    """An even number tolerates no more failures, and half of the replicas could read alone."""
    with contextlib.nullcontext() if taken else pytest.raises(SystemExit):
        args = parse_arguments(["--distributed", f"--replicas={replicas}"])
        assert args.replicas == replicas


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere there is one process")
def test_workers_default_to_one_per_core_up_to_4_and_a_node_has_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert parse_arguments([]).workers == min(4, len(os.sched_getaffinity(0)))
    assert parse_arguments(["--distributed"]).workers == 1
    monkeypatch.setenv("ZS3_WORKERS", "2")
    assert parse_arguments([]).workers == 2
    with pytest.raises(SystemExit):
        parse_arguments(["--distributed"])


@pytest.mark.parametrize(
    "given",
    ["--bootstrap=a:1", "--discover", "--advertise=a:1", "--cluster-secret=s", "--replicas=5",
     "--gossip-interval-ms=100", "--gc-grace=1s", "--tombstone-grace=1s", f"--forget={'0' * 40}"],
)  # fmt: skip
def test_a_cluster_option_without_distributed_is_rejected(
    given: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        parse_arguments([given])
    assert f"{given.partition('=')[0]} needs --distributed" in capsys.readouterr().err
    parse_arguments(["--distributed", given])


def test_check_accepts_cluster_variables_without_distributed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """--check runs in a node's container, with the node's environment."""
    monkeypatch.setenv("ZS3_CLUSTER_SECRET", "secret")
    assert parse_arguments(["--check"]).check


ORIGINS = {  # a web page's origin -> its --cors-origin entry, as people write it
    "https://app.example": "https://App.Example", "https://port.example": "https://port.example:443",
    "http://port.example": "http://port.example:80/", "http://a.example:8080": "HTTP://A.example:8080",
    "https://x.wild.example": "https://*.wild.example", "http://localhost:5173": "http://localhost:*",
    "https://a.b.wild.example": "https://*.wild.example", "null": "null",
    "https://xn--bcher-kva.example": "https://xn--bcher-kva.example",
    "https://wild.example": "", "https://x.wild.example.evil": "", "http://x.wild.example": "",
    "https://app.example:444": "", "http://app.example": "", "http://localhost": "",
    "https://port.example.evil": "", "https://evil.example/https://app.example": "",
}  # fmt: skip


@pytest.mark.parametrize("wildcard", [False, True])
def test_origins_are_matched_as_browsers_send_them(folder: Path, wildcard: bool) -> None:
    """In lower case, without the port that the scheme implies. (RFC 6454, 6.2)"""
    entries = sorted({*ORIGINS.values()} - {""}) + ["*"] * wildcard
    flags = (ACL, "--bucket=bucket", f"--cors-origin={','.join(entries)}")
    with Server(*flags, data=folder) as server:
        s3 = server.client("bucket")
        for origin, entry in ORIGINS.items():
            asked = preflight(s3, origin)
            assert asked.status == (200 if entry or wildcard else 403), origin
            for answer in (asked, s3.get("k", origin=origin)):
                allowed = answer.headers.get("access-control-allow-origin")
                assert allowed == (origin if entry else "*" if wildcard else None), origin
                # Cookies are allowed only for named origins, because a bare * matches any origin.
                credentials = answer.headers.get("access-control-allow-credentials")
                assert credentials == ("true" if entry else None), origin
        s3.close()


def test_an_invalid_cors_origin_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    for wrong in (
        "example.com",
        "http://a/b",
        "https://*.*.example",
        "https://a b",
        "//a",
        "http://",
    ):
        with pytest.raises(SystemExit):
            parse_arguments([f"--cors-origin={wrong}"])
        assert f"'{wrong}' is not an origin" in capsys.readouterr().err


@pytest.mark.parametrize("wrong", ["a:80", "a/", ".a", "a.", "a..b", "a b"])
def test_an_invalid_domain_is_rejected(wrong: str, capsys: pytest.CaptureFixture[str]) -> None:
    for taken in ("S3.Example.com", "localhost", ""):
        assert parse_arguments([f"--domain={taken}"]).domain == taken.lower()
    with pytest.raises(SystemExit):
        parse_arguments([f"--domain={wrong}"])
    assert f"{wrong!r} is not a domain" in capsys.readouterr().err


def test_an_acl_without_an_entry_is_rejected(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unset variable can cause this, and everybody knows the default credentials."""
    for argument in ([], ["--acl="]):
        if not argument:
            monkeypatch.setenv("ZS3_ACL", "")
        with pytest.raises(SystemExit):
            parse_arguments(argument)
        monkeypatch.delenv("ZS3_ACL", raising=False)
        assert "--acl has no entries" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("host", "served"),
    [("localhost", True), ("127.0.0.1", True), ("[::1]", True), ("s3", True), ("a.test", True),
     ("b.localhost", True), ("host.docker.internal", True), ("mine.example", True),
     ("localhost.", True), ("b.localhost.", True), ("localhost.localdomain", True),
     ("b.mine.example", True), ("evil.example", False), ("evilmine.example", False),
     ("127.0.0.1.evil.example", False), ("localhost.evil.example", False)],
)  # fmt: skip
def test_default_credentials_work_only_with_local_host_names(
    folder: Path, host: str, served: bool
) -> None:
    """With DNS rebinding, a web page could use any other name and have the same origin."""
    service = zs3.Service(
        ServerStore(str(folder)),
        zs3.Settings({}, zs3.API, domain="mine.example", only_local=True),
    )
    request = zs3.Request("GET", "/", "", {"host": f"{host}:9000"}, service.settings)
    assert (b"only with local host names" in service.respond(request).body) != served
    service.settings = request.settings = zs3.Settings({}, zs3.API)
    assert b"only with local host names" not in service.respond(request).body


def test_with_default_credentials_cross_origin_posts_are_blocked(folder: Path) -> None:
    """A browser sends them without a preflight, so a presigned POST could fill the disk."""
    service = zs3.Service(ServerStore(str(folder)), zs3.Settings({}, zs3.API, only_local=True))
    allowed = zs3.Settings({}, zs3.API, only_local=True, cors_origins=(ORIGIN,))
    for settings, method, origin, served in (
        (service.settings, "POST", "https://evil.example", False),
        (service.settings, "POST", "null", False), (service.settings, "POST", "", True),
        (service.settings, "GET", "https://evil.example", True), (allowed, "POST", ORIGIN, True),
        (allowed, "POST", "https://evil.example", False),
        (zs3.Settings({}, zs3.API), "POST", "https://evil.example", True),
    ):  # fmt: skip
        head = {"host": "localhost:9000"} | ({"origin": origin} if origin else {})
        answer = service.respond(zs3.Request(method, "/bucket/k", "uploads", head, settings))
        assert (b"POST requests are blocked" not in answer.body) == served
        assert answer.status in (403, 404)  # it has no signature


def test_a_data_directory_of_the_other_mode_is_rejected(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Objects written in one mode would seem to be lost in the other."""
    standalone = ["--port=0", f"--data-dir={folder}"]
    (folder / "bucket").mkdir(parents=True)
    (folder / "a-loop").symlink_to("a-loop")
    (folder / "aquota.user").write_bytes(b"a file with the name of a bucket")
    assert zs3.main([*standalone, "--distributed"]) == 1
    assert "it contains the buckets of a standalone server" in capsys.readouterr().err
    (folder / ".node_id").write_text("0" * 40)
    assert zs3.main(standalone) == 1
    assert "it belongs to a cluster node; start with --distributed" in capsys.readouterr().err
    prepare_folder(parse_arguments([*standalone, "--distributed"]))
    (folder / ".node_id").unlink()
    prepare_folder(parse_arguments(standalone))
    (folder / "bucket").rmdir()
    prepare_folder(parse_arguments([*standalone, "--distributed"]))


@pytest.mark.parametrize("part", ["", "/.tmp"])
def test_an_unwritable_data_directory_stops_the_start(
    folder: Path, part: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "access", lambda path, mode, **_: path != f"{folder}{part}")
    assert zs3.main(["--port=0", f"--data-dir={folder}"]) == 1
    message = capsys.readouterr().err
    assert f"no permission to read and write in {folder}{part}; " in message
    user = os.geteuid()
    users = f"belongs to user {user}, and the server runs as user {user}. To serve"
    assert f"{folder}{part} {users}" in message
    read_only = types.SimpleNamespace(f_flag=os.ST_RDONLY)
    monkeypatch.setattr(os, "statvfs", lambda path: read_only)  # reading is enough
    prepare_folder(parse_arguments([f"--data-dir={folder}"]))
    with pytest.raises(PermissionError):  # but a node writes even then
        prepare_folder(parse_arguments([f"--data-dir={folder}", "--distributed"]))


# That user may not be able to read Python's files, so they are imported first.
AS_ANOTHER_USER = CHANGED.format("import zs3_tools.program.command_line; os.setuid(4321)")


def test_the_error_for_another_users_directory_names_both_users() -> None:
    """Also if it is missing, and cannot be created."""
    if os.geteuid():
        pytest.skip("only root can become another user")
    with tempfile.TemporaryDirectory() as folder:
        for path in (folder, f"{folder}/missing/data"):
            command = program(AS_ANOTHER_USER)
            command += ["--port=0", f"--data-dir={path}"]
            run = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
            users = f"{folder} belongs to user 0, and the server runs as user 4321"
            assert run.returncode == 1 and users in run.stderr


def test_after_an_incomplete_chown_the_error_names_what_the_old_user_still_owns():
    if os.geteuid():
        pytest.skip("only root can become another user")
    with tempfile.TemporaryDirectory() as folder:
        os.mkdir(f"{folder}/.tmp", 0o755)
        os.chown(folder, 4321, 4321)
        command = program(AS_ANOTHER_USER)
        command += ["--port=0", f"--data-dir={folder}"]
        run = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert run.returncode == 1
    assert f"{folder}/.tmp belongs to user 0, and the server runs as user 4321" in run.stderr


@pytest.mark.slow
def test_distributed_mode_without_zs3_dist_names_the_missing_file(tmp_path: Path) -> None:
    shutil.copy(HERE / "zs3.py", tmp_path / "zs3.py")
    (tmp_path / "tools").symlink_to(HERE / "tools")
    # -S hides the installed packages, which may include zs3_dist.
    command = [sys.executable, "-S", str(tmp_path / "zs3.py"), "--distributed", "--port=0"]
    run = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=30, check=False
    )
    assert run.returncode == 1 and "requires zs3_dist.py in the same directory" in run.stderr


def test_minios_variables_are_honoured(folder: Path) -> None:
    credential = ("admin", "minio-user", "minio-password")
    environment = {"MINIO_ROOT_USER": credential[1], "MINIO_ROOT_PASSWORD": credential[2]}
    with Server("--bucket=bucket", data=folder, environment=environment) as server:
        s3 = server.client("bucket", credential)
        s3.put("k", b"x").ok()
        default = server.client("bucket", ("admin", "minioadmin", "minioadmin"))
        assert default.get("k").error == "InvalidAccessKeyId"
        assert not [line for line in server.lines if "minio-password" in line]
        s3.close()
        default.close()


DEFAULT = ("admin", "minioadmin", "minioadmin")


def test_the_default_credentials_bind_the_loopback_and_warn_otherwise(folder: Path) -> None:
    with Server(data=folder) as server:
        s3 = server.client("bucket", DEFAULT)
        s3.on_bucket("PUT").ok()
        s3.host = f"evil.example:{server.port}"
        assert s3.service().error == "AccessDenied"
        s3.close()
        if sys.platform == "linux":  # where every 127.x.x.x is the loopback
            assert not reachable("127.0.0.2", server.port)
        assert not [line for line in server.lines if "warn" in line.lower()]
    with Server("--host=0.0.0.0", data=folder) as server:
        server.wait_for_line("(?i)warn.*|default credentials")
        s3 = server.client("bucket", DEFAULT)
        s3.host = "any.example"
        s3.service().ok()
        s3.close()


def test_own_credentials_bind_every_address(folder: Path) -> None:
    with Server(ACL, data=folder) as server:
        if sys.platform == "linux":
            assert reachable("127.0.0.2", server.port)
    with Server(ACL, "--host=127.0.0.1", data=folder) as server:
        assert not reachable("127.0.0.2", server.port)


def test_the_banner_shows_the_url_directory_and_access_key_but_no_secret(folder: Path) -> None:
    with Server(ACL, data=folder) as server:
        server.client().unsigned("GET", "/_zs3/health").ok()
    banner = "\n".join(server.lines[:8])
    assert server.lines[0].count("http://") == 1 and str(server.port) in server.lines[0]
    assert str(folder) in banner and ADMIN[1] in banner
    assert ADMIN[2] not in banner


def test_the_banner_has_an_address_that_can_be_opened(folder: Path) -> None:
    """Not 0.0.0.0. In a container, localhost is also right for its published port."""
    with Server(ACL, data=folder) as server:
        assert server.lines[0].endswith(f" at http://localhost:{server.port}")
    with Server(data=folder) as server:
        assert server.wait_for_line("Only this machine or container can connect")


def test_a_non_ascii_access_key_works(folder: Path) -> None:
    with Server("--acl=admin:ключ:secret", data=folder) as server:
        sent = "ключ".encode().decode("latin-1")  # the client encodes headers as Latin-1
        s3 = server.client("bucket", ("admin", sent, "secret"))
        s3.service().ok()
        s3.close()


@pytest.mark.parametrize("path", ["/_zs3/health", "/minio/health/cluster", "/_localstack/health"])
def test_a_health_check_may_have_parameters(path: str, folder: Path) -> None:
    """But a presigned URL for an object of this name is not a health check."""
    service = zs3.Service(ServerStore(str(folder)), zs3.Settings({}, zs3.API), ready=True)
    for query, healthy in (("verbose=true", True), ("_=1", True), ("X-Amz-Signature=0", False)):
        request = zs3.Request("GET", path, query, {"host": "localhost"}, service.settings)
        assert (service.respond(request).status == 200) == healthy


def test_the_banner_shows_non_ascii_paths_unchanged(tmp_path: Path) -> None:
    with Server(data=tmp_path / "données-数据") as server:
        server.wait_for_line(f"data in {tmp_path}/données-数据")


@pytest.mark.parametrize(
    ("name", "text", "beside"),
    [("ZS3_ACL", "admin:from-a-file:of-a-file", {}),
     ("MINIO_ROOT_USER", "from-a-file", {"MINIO_ROOT_PASSWORD": "of-a-file"}),
     ("MINIO_ROOT_PASSWORD", "of-a-file", {"MINIO_ROOT_USER": "from-a-file"})],
)  # fmt: skip
def test_a_variable_can_be_read_from_a_file(
    name: str, text: str, beside: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Containers get their secrets this way."""
    (tmp_path / "secret").write_text(f"{text}\n")
    for other, value in beside.items():
        monkeypatch.setenv(other, value)
    monkeypatch.setenv(f"{name}_FILE", str(tmp_path / "secret"))
    expected = {"from-a-file": zs3.Credential("admin", "from-a-file", "of-a-file")}
    assert parse_arguments([]).credentials == expected
    (tmp_path / "empty").touch()
    for file, why in (("missing", "No such file"), ("empty", "is empty")):
        monkeypatch.setenv(f"{name}_FILE", str(tmp_path / file))
        with pytest.raises(ValueError, match=f"{name}_FILE.*{why}"):
            read_arguments([])
    monkeypatch.setenv(f"{name}_FILE", "")
    access = beside.get("MINIO_ROOT_USER", "minioadmin")
    secret = beside.get("MINIO_ROOT_PASSWORD", "minioadmin")
    without = {access: zs3.Credential("admin", access, secret)}
    assert parse_arguments([]).credentials == without
    monkeypatch.setenv(f"{name}_FILE", "a-secret")  # a bare name refers to a Docker secret
    with pytest.raises(ValueError, match="its name in /run/secrets"):
        read_arguments([])
    monkeypatch.setenv(name, "admin:a:b")  # the variable itself takes precedence
    assert parse_arguments([]).credentials


KEYS = "admin:ANN:first+secret/=\nreader:BOB:second:secret\n"
ANN, BOB = KEYS.splitlines()
CREDENTIALS = {"ANN": ("admin", "first+secret/="), "BOB": ("reader", "second:secret")}
KEY_FILES: dict[str, str | bytes] = {  # as people and tools save KEYS
    "as it is": KEYS,
    "in one line": f"{ANN},{BOB}",
    "UTF-8 with a mark": KEYS.encode("utf-8-sig"),
    "UTF-16 of Windows": KEYS.encode("utf-16"),
    "UTF-16 LE": KEYS.encode("utf-16-le"),
    "UTF-16 BE": KEYS.encode("utf-16-be"),
    "UTF-16 BE with a mark": f"\ufeff{KEYS}".encode("utf-16-be"),
    "UTF-32": KEYS.encode("utf-32"),
    "UTF-32 LE": KEYS.encode("utf-32-le"),
    "Latin-1": KEYS.encode("latin-1"),
    "PowerShell": f"\ufeff{KEYS}".replace("\n", "\r\n").encode("utf-16-le"),
    "CRLF": KEYS.replace("\n", "\r\n"),
    "CR": KEYS.replace("\n", "\r"),
    "no last line end": KEYS[:-1],
    "empty lines": "\n\n" + KEYS.replace("\n", "\n \n"),
    "the end of a DOS file": KEYS + "\x1a",
    "commas and lines": f"{ANN},\n{BOB},\n",
    "blanks": f"  {ANN} \n\t{BOB}\t\n",
    "blanks at the colons": f"admin : ANN : first+secret/=\n{BOB}",
    "a hard blank": f"\xa0{ANN}\xa0\n{BOB}",
    "invisible characters": f"\u200b\u200e{ANN}\n\ufeffreader:B\u00adOB:\u2060second:secret",
    "a comment": f"# for Ann, and Bob\n{ANN}\n  # for Bob\n{BOB}",
    "quotes": f'"{ANN}"\n"{BOB}"',
    "single quotes": f"'{ANN}'\n'{BOB}'",
    "typographic quotes": f"\u201c{ANN}\u201d\n\u2018{BOB}\u2019",
    "quotes around all": f'"{ANN},{BOB}"',
    "a quoted secret": f'admin:ANN:"first+secret/="\n{BOB}',
    "quotes and commas": f'"{ANN}",\n"{BOB}",\n',
    "empty cells of a spreadsheet": f"{ANN},,,\n{BOB},,,\n",
}


def keys_of(
    name: str, file: Path, data: str | bytes, monkeypatch: pytest.MonkeyPatch
) -> dict[str, tuple[str, str]]:
    """Access key -> role and secret, when the variable `name`_FILE names a file with `data`."""
    file.write_bytes(data.encode() if isinstance(data, str) else data)
    monkeypatch.setenv(f"{name}_FILE", str(file))
    found = parse_arguments([]).credentials.values()
    return {each.access: (each.role, each.secret) for each in found}


@pytest.mark.parametrize("form", KEY_FILES)
def test_a_credentials_file_is_accepted_in_any_format_that_editors_write(
    form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert keys_of("ZS3_ACL", tmp_path / "keys", KEY_FILES[form], monkeypatch) == CREDENTIALS


NO_COLONS, NO_ROLE = "entry 1 has no colons", "entry 1 does not begin with a role"
NO_END, NO_TEXT = "entry 1 must end with its secret", "the file is not UTF-8 or UTF-16 text"
BAD_KEY_FILES: dict[str, tuple[str | bytes, str]] = {  # and what the message says
    "columns of a spreadsheet": (KEYS.replace(":", ","), NO_COLONS),
    "columns with semicolons": (KEYS.replace(":", ";"), NO_COLONS),
    "columns with tabs": (KEYS.replace(":", "\t"), NO_COLONS),
    "a header": (f"role:access:secret\n{KEYS}", NO_ROLE),
    "a header of columns": (f"role,access,secret\n{KEYS}", NO_COLONS),
    "quoted columns": (f'"admin":"ANN":"first+secret/="\n{BOB}', NO_ROLE),
    "German quotes": (f"\u201e{ANN}\u201c", NO_ROLE),
    "guillemets": (f"\u00ab{ANN}\u00bb", NO_ROLE),
    "an opening quote": (f'"{ANN}', NO_ROLE),
    "a closing quote": (f'{ANN}"', "entry 1"),
    "a list of JSON": (json.dumps([ANN, BOB]), NO_ROLE),
    "a list of YAML": (f"- {ANN}", NO_ROLE),
    "an environment file": (f"ZS3_ACL={ANN}", NO_ROLE),
    "a role in capitals": ("Admin:ANN:first", NO_ROLE),
    "no role": ("ANN:first+secret/=", NO_ROLE),
    "no secret": ("admin:ANN", "entry 1 has no secret"),
    "a secret with a comma": (
        f"{BOB}\nadmin:ANN:first,secret",
        "entry 3 has no colons .*cannot contain a comma",
    ),
    "an access key twice": (f"{ANN}\n{ANN}", "entry 2 repeats an access key"),
    "semicolons between": (f"{ANN};{BOB}", NO_END),
    "semicolons behind": (f"{ANN};\n{BOB};", NO_END),
    "blanks between": (f"{ANN} {BOB}", NO_END),
    "tabs between": (f"{ANN}\t{BOB}", NO_END),
    "a bar between": (f"{ANN}|{BOB}", "entry 1"),
    "a line end of echo": (f"{ANN}\\n{BOB}", "entry 1"),
    "a colon behind": (f"{ANN}:", "entry 1"),
    "a comment behind": (f"{ANN} # hers\n{BOB}", NO_END),
    "a secret in Latin-1": ("admin:ANN:first\xe9".encode("latin-1"), NO_TEXT),
    "half a character": (KEYS.encode("utf-16") + b"\n", NO_TEXT),
    "a key store": (b"\x30\x82\0\1", NO_TEXT),
    "nothing": ("", "is empty"),
    "blank lines": (" \r\n\r\n", "is empty"),
    "comments alone": ("# Ann\n# Bob\n", "has no entries|is empty"),
}


@pytest.mark.parametrize("form", BAD_KEY_FILES)
def test_the_error_for_an_invalid_credentials_file_gives_the_reason_but_no_secret(
    form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    data, why = BAD_KEY_FILES[form]
    with pytest.raises(SystemExit):
        keys_of("ZS3_ACL", tmp_path / "keys", data, monkeypatch)
    message = capsys.readouterr().err
    assert re.search(why, message)
    assert not re.search("first|second|[+]secret", message)


PASSWORD_FILES: dict[str, str | bytes] = {
    "as it is": "pass word:1,2;#", "a line end": "pass word:1,2;#\n", "CRLF": "pass word:1,2;#\r\n",
    "quotes": '"pass word:1,2;#"\n', "UTF-16": "pass word:1,2;#\r\n".encode("utf-16"),
    "UTF-8 with a mark": "\ufeffpass word:1,2;#", "empty lines": "\n\npass word:1,2;#\n\n",
    "a comment": "# of the root\npass word:1,2;#\n",
}  # fmt: skip


@pytest.mark.parametrize("form", PASSWORD_FILES)
def test_a_password_file_is_accepted_in_any_format_that_editors_write(
    form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = keys_of("MINIO_ROOT_PASSWORD", tmp_path / "file", PASSWORD_FILES[form], monkeypatch)
    assert found == {"minioadmin": ("admin", "pass word:1,2;#")}


def test_a_password_file_must_have_exactly_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        keys_of("MINIO_ROOT_PASSWORD", tmp_path / "file", "minio\npass", monkeypatch)
    assert (
        "MINIO_ROOT_PASSWORD_FILE: the file must have exactly one line" in capsys.readouterr().err
    )
    begins = keys_of("MINIO_ROOT_PASSWORD", tmp_path / "file", "#1 of all", monkeypatch)
    assert begins["minioadmin"] == ("admin", "#1 of all")


def test_a_relative_credentials_path_starts_at_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/keys").write_text(KEYS)
    monkeypatch.chdir(tmp_path)
    for path in ("etc/keys", "./etc/../etc/keys"):
        monkeypatch.setenv("ZS3_ACL_FILE", path)
        assert parse_arguments([]).credentials.keys() == CREDENTIALS.keys()


def test_a_disk_error_is_logged_with_the_request_id(folder: Path) -> None:
    run = CHANGED.format("""
import os
def full(*given, **more):
    raise OSError(28, "No space left on device")
os.rename = os.replace = full
""")
    with Server(ACL, data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        (folder / "bucket").mkdir()
        answer = s3.put("k", b"hello")
        assert answer.error == "InsufficientStorage"
        line = rf"request {answer.headers['x-amz-request-id']}: .*No space left on device"
        server.wait_for_line(line)
        s3.close()


def test_the_banner_names_the_user_who_has_the_default_secret(folder: Path) -> None:
    with Server(data=folder, environment={"MINIO_ROOT_USER": "app"}) as server:
        assert server.wait_for_line(r"default credentials \(app / minioadmin\)")


@pytest.mark.heavy
def test_check_exits_with_0_only_for_a_healthy_server(folder: Path) -> None:
    with Server(ACL, f"--port={reserve_port()}", data=folder) as server:
        assert run_zs3("--check", f"--port={server.port}").returncode == 0
        assert run_zs3("--check", ZS3_PORT=str(server.port)).returncode == 0
    answer = run_zs3("--check", f"--port={server.port}")
    assert answer.returncode == 1 and "Traceback" not in answer.stderr
    (folder / "a-file").write_bytes(b"in the place of a bucket")
    with Server(ACL, "--bucket=a-file", data=folder, ready=False) as server:
        answer = run_zs3("--check", f"--port={server.port}")
        assert answer.returncode == 1 and "returned 503" in answer.stderr
        server.wait_for_line("GET /_zs3/health .* 503 ")
    with socket.create_server(("127.0.0.1", 0)) as listener:  # another kind of server is listening

        def speak() -> None:
            with contextlib.suppress(OSError):
                connection, _ = listener.accept()
                connection.recv(1000)
                connection.sendall(b"SSH-2.0-hello\r\n")
                connection.close()

        thread = threading.Thread(target=speak)
        thread.start()
        assert run_zs3("--check", f"--port={listener.getsockname()[1]}").returncode == 1
        thread.join(10)


def test_the_compose_health_check_passes_only_while_the_server_runs(folder: Path) -> None:
    """It runs rarely once the server is up, and does not compile zs3.py each time."""
    compose = (HERE / "docs/guides/docker.md").read_text()
    assert re.search(r"interval: (\d+)s", compose)[1] == "60"
    words = re.search(r"test: \[CMD, python, /zs3.pyz, (.*)\]", compose)[1].split(", ")
    with Server(ACL, data=folder) as server:
        environment = os.environ | {
            "ZS3_PORT": str(server.port),
            "HTTP_PROXY": "http://127.0.0.1:1",
        }
        command = [sys.executable, "zs3.py", *words]
        assert subprocess.run(command, cwd=HERE, env=environment, check=False).returncode == 0
    assert subprocess.run(command, cwd=HERE, env=environment, check=False).returncode == 1


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="no IPv6 here")
def test_check_finds_a_server_on_all_ipv6_addresses(folder: Path) -> None:
    with Server(ACL, "--host=::", data=folder) as server:  # --check connects to 127.0.0.1
        assert reachable("::1", server.port)
        assert run_zs3("--check", "--host=::", f"--port={server.port}").returncode == 0


HAS_IPV6 = socket.has_dualstack_ipv6()


@pytest.mark.skipif(not HAS_IPV6, reason="no IPv6 here")
@pytest.mark.parametrize("flags", [[], [ACL], [ACL, "--host=localhost"]])
def test_localhost_is_served_over_ipv4_and_ipv6(folder: Path, flags: list[str]) -> None:
    """Some clients try one address of the name only: BusyBox's wget, Node 17 to 19."""
    with Server(*flags, data=folder) as server:
        for address, host in (("127.0.0.1", "127.0.0.1"), ("::1", "[::1]"), ("::1", "localhost")):
            with socket.create_connection((address, server.port), timeout=10) as client:
                head = f"GET /_zs3/health HTTP/1.1\r\nhost: {host}:{server.port}\r\n\r\n"
                client.sendall(head.encode())
                assert client.recv(12) == b"HTTP/1.1 200"


@pytest.mark.skipif(not HAS_IPV6, reason="no IPv6 here")
def test_if_the_ipv6_port_is_in_use_the_server_warns_and_serves_ipv4(folder: Path) -> None:
    port = reserve_port()
    other = socket.create_server(("::1", port), family=socket.AF_INET6)
    with other, Server(f"--port={port}", data=folder) as server:
        server.wait_for_line(f"another program is using port {port} on ::1")
        assert server.port == port
        server.client().unsigned("GET", "/_zs3/health").ok()


def test_python_3_9_gets_a_message() -> None:
    """Python 3.9 must be able to parse the file, and reach the check before any newer feature."""
    source = (HERE / "zs3.py").read_text()
    ast.parse(source, feature_version=(3, 9))
    change = "sys.version_info = (3, 9, 18, 'final', 0)"
    command = [sys.executable, "-c", f"import sys; {change}; import zs3"]
    old = subprocess.run(command, cwd=HERE, capture_output=True, text=True, check=False)
    assert old.returncode == 1 and old.stderr.startswith("zs3 needs Python 3.15, or 3.11")
    assert old.stderr.count("\n") == 1


def test_MINIO_DEFAULT_BUCKETS_sets_buckets_and_public_access(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As in Bitnami's images: separated by commas, semicolons or spaces, and with a policy."""
    monkeypatch.setenv("MINIO_DEFAULT_BUCKETS", "photos:download,uploads; logs:none web:public")
    args = parse_arguments([])
    assert args.bucket == ["photos", "uploads", "logs", "web"]
    assert args.public_read == ["photos", "web"]
    assert parse_arguments(["--bucket=music"]).bucket == ["music"]
    monkeypatch.setenv("MINIO_DEFAULT_BUCKETS", "My_Photos")
    with pytest.raises(ValueError, match="MINIO_DEFAULT_BUCKETS: 'My_Photos' is not a valid"):
        read_arguments([])


@pytest.mark.parametrize(
    ("name", "server"),
    [(".minio.sys/format.json", "MinIO"), (".rustfs.sys/format.json", "RustFS"),
     ("garage-marker", "Garage"), ("filerldb2/CURRENT", "SeaweedFS")],
)  # fmt: skip
@pytest.mark.parametrize("mode", [[], ["--distributed"]])
def test_the_directory_of_another_server_is_rejected(
    name: str, server: str, mode: list[str], folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Its objects would be missing, and new ones would be written between its files."""
    (folder / name).parent.mkdir(parents=True)
    (folder / name).write_text('{"version":"1","format":"xl-single"}')
    before = list(folder.iterdir())
    assert zs3.main(["--port=0", f"--data-dir={folder}", *mode]) == 1
    message = capsys.readouterr().err
    assert (
        f"it contains {server} data" in message and "docs/guides/migrate-from-minio.md" in message
    )
    is_copied = server in ("MinIO", "RustFS")
    assert (f"zs3 import-minio {folder} " in message) == is_copied
    assert list(folder.iterdir()) == before


def test_a_minio_directory_that_already_has_zs3_objects_is_served(folder: Path) -> None:
    """Release 1 could start there. Rejecting the directory now would hide its objects."""
    (folder / ".minio.sys").mkdir(parents=True)
    (folder / ".tmp").mkdir()
    with Server(ACL, data=folder) as server:
        server.wait_for_line("WARNING: the data directory also has MinIO data")


def test_a_minio_directory_with_plain_files_is_served(folder: Path) -> None:
    """Releases before October 2022 kept an object as a file of its name."""
    (folder / ".minio.sys").mkdir(parents=True)
    (folder / ".minio.sys/format.json").write_text('{"version":"1","format":"fs","id":"x"}')
    (folder / "photos").mkdir()
    (folder / "photos/cat.txt").write_bytes(b"meow")
    with Server(ACL, data=folder) as server:
        s3 = server.client("photos")
        assert s3.get("cat.txt").ok().body == b"meow"
        s3.close()


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [(["server", "/data"], "--data-dir"), (["--address", ":9000"], "--host and --port"),
     (["--address=:9000"], "--host and --port"),
     (["server", "/data", "--address", ":9000"], "--data-dir")],
)  # fmt: skip
def test_options_of_other_servers_get_a_hint(
    arguments: list[str], hint: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        parse_arguments(arguments)
    assert hint in capsys.readouterr().err.splitlines()[-1]


def test_variables_of_other_servers_get_a_hint(folder: Path) -> None:
    old = {"MINIO_ACCESS_KEY": "old-user", "MINIO_SECRET_KEY": "old-password"}
    with Server(data=folder, environment=old) as server:
        for name in old:
            server.wait_for_line(f"{name} is ignored.*MINIO_ROOT_USER")
        assert "old-password" not in "\n".join(server.lines)


def test_the_banner_warns_if_MINIO_ROOT_USER_has_no_access(folder: Path) -> None:
    """--acl lists all users. So does ZS3_ACL, and it may name the same user."""
    root = {"MINIO_ROOT_USER": "app", "MINIO_ROOT_PASSWORD": "password"}
    for keys, is_missing in (("writer:web:secret", True), ("admin:app:password", False)):
        with Server(f"--acl={keys}", data=folder, environment=root) as server:
            server.wait_for_line("access keys: ")
        line = r"WARNING: MINIO_ROOT_USER \(app\) has no access.* Add admin:app:PASSWORD"
        assert bool(re.search(line, "\n".join(server.lines))) == is_missing


@pytest.mark.parametrize("name", ["ZS3_CLUSTER_SECRET", "MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"])
def test_a_variable_in_quotes_or_with_a_carriage_return_is_rejected(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, clients and other nodes would have another secret."""
    for text in ("name\r", '"name"', "'name'"):
        monkeypatch.setenv(name, text)
        with pytest.raises(
            ValueError, match=f"{name} is enclosed in quotes or ends with a carriage"
        ):
            read_arguments([])
    for text in ("na'me", "", 'name"'):
        monkeypatch.setenv(name, text)
        read_arguments([])


@pytest.mark.parametrize("between", [";", " ", "; ", "|"])
def test_acl_entries_without_a_comma_between_them_are_rejected(
    between: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, the second entry is part of the secret of the first."""
    entries = between.join(["admin:a:first", "writer@photos:b:second"])
    with pytest.raises(ValueError, match=r"--acl: entry 1 must end with its secret"):
        read_arguments([f"--acl={entries}"])
    monkeypatch.setenv("ZS3_ACL", entries)
    with pytest.raises(ValueError, match="ZS3_ACL: entry 1 must end with its secret"):
        read_arguments([])


def test_the_message_about_a_bad_bucket_name_has_the_allowed_characters(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The server also names such directories, which would otherwise be silently missing."""
    rule = "3 to 63 lowercase letters, digits, hyphens or periods"
    for flag in ("--bucket=My_Photos", "--public-read=My_Photos"):
        with pytest.raises(SystemExit):
            parse_arguments([flag])
        assert f"'My_Photos' is not a valid bucket name: use {rule}" in capsys.readouterr().err
    for name in ("My Photos", "photos", ".hidden", "lost+found"):
        (folder / name).mkdir(parents=True)
    with Server(ACL, data=folder) as server:
        line = server.wait_for_line("a bucket is a directory")
        assert "ignoring 'My Photos'" in line and rule in line
        s3 = server.client()
        assert s3.service().texts("Buckets/Bucket/Name") == ["photos"]
        s3.close()


def test_d_is_short_for_distributed() -> None:
    assert parse_arguments(["-d", "--replicas=1"]).distributed


def test_a_port_in_use_gets_a_one_line_error(folder: Path) -> None:
    with Server(ACL, data=folder) as server:
        answer = run_zs3(ACL, f"--port={server.port}", f"--data-dir={folder}")
        where = f"0.0.0.0:{server.port}"
        assert answer.returncode == 1
        advice = "Choose another port with --port"
        assert answer.stderr == f"zs3: cannot listen on {where}: Address already in use. {advice}\n"


def test_the_log_never_gets_into_another_file_or_connection(
    folder: Path,
) -> None:
    """The parent process may have closed its standard input, output and error."""
    port = reserve_port()
    command = f'exec "{sys.executable}" "{HERE / "zs3.py"}" --port={port} "--data-dir={folder}"'
    process = subprocess.Popen(["sh", "-c", f"{command} <&- >&- 2>&-"])
    try:
        deadline = time.monotonic() + 20
        while not reachable("127.0.0.1", port):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        with contextlib.closing(Client([port])) as client:
            client.unsigned("GET", "/_zs3/health").ok()
        open_files = Path(f"/proc/{process.pid}/fd")
        names = [os.readlink(open_files / number) for number in "012"]  # Python 3.14: also libffi
        assert not [name for name in names if name.startswith(("socket:", str(folder)))]
    finally:
        process.terminate()
        assert process.wait(20) == 0


def test_buckets_of_the_bucket_option_exist_once_the_server_is_healthy(folder: Path) -> None:
    names = [f"bucket-{number}" for number in range(50)]
    with Server(ACL, f"--bucket={','.join(names)}", data=folder, ready=False) as server:
        s3 = server.client(names[-1])
        while (answer := s3.unsigned("GET", "/_zs3/health")).status != 200:
            assert answer.error == "SlowDown"
        s3.put("k", b"x").ok()
        s3.close()


def test_creating_a_bucket_at_startup_is_retried_until_it_succeeds(folder: Path) -> None:
    folder.mkdir()
    (folder / "one-bucket").write_bytes(b"a file in its place")
    with Server(ACL, "--bucket=one-bucket,two-bucket", data=folder, ready=False) as server:
        server.wait_for_line("one-bucket.*NoSuchBucket.*is a file or a dangling symlink")
        assert not server.healthy()
        (folder / "one-bucket").unlink()
        while not server.healthy():
            time.sleep(0.05)
        assert {"one-bucket", "two-bucket"} <= set(os.listdir(folder))


TEXT_LINE = re.compile(  # the combined log format
    r'127\.0\.0\.1 - (?P<user>\S+) \[(?P<time>[^]]+)\] "(?P<request>[^"]*)" '
    r"(?P<status>\d{3}) (?P<size>\d+|-)"
)


def test_the_text_access_log_has_a_line_for_each_request_except_health_checks(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", data=folder) as server:
        s3 = server.client("bucket")
        s3.put("a b", b"hello").ok()
        s3.get("a b").ok()
        s3.unsigned("GET", "/bucket/secret")
        s3.get('"quote', user_agent='a "b"')
        s3.request("GET", "/_zs3")
        s3.unsigned("GET", "/minio/health/live").ok()
        minio = Client(s3.ports, "minio")
        minio.on_bucket("PUT").ok()
        minio.put("health/live", b"an object").ok()
        minio.close()
        s3.close()
        get = TEXT_LINE.search(server.wait_for_line(r'"GET /bucket/a%20b'))
        assert get and get["request"] == "GET /bucket/a%20b HTTP/1.1"
        assert get["status"] == "200" and get["size"] == "5" and get["user"] == ADMIN[1]
        assert not re.search(r"[a-z]$", server.wait_for_line(r'"GET /bucket/a%20b'))
        refused = TEXT_LINE.search(server.wait_for_line(r'GET /bucket/secret.* AccessDenied "'))
        assert refused and refused["status"] == "403" and refused["user"] == "-"
        server.wait_for_line("%22quote")
        server.wait_for_line("GET /_zs3 HTTP/1.1.*InvalidBucketName")
        server.wait_for_line('"PUT /minio/health/live HTTP/1.1" 200')
        assert (
            len([line for line in server.lines if "HTTP/1.1" in line and "_zs3" not in line]) == 6
        )
        assert not [line for line in server.lines if re.search('GET .*health .*" 200 ', line)]


def test_the_json_access_log_has_the_method_target_status_and_error(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", "--log-format=json", data=folder) as server:
        s3 = server.client("bucket")
        s3.put("k", b"hello").ok()
        s3.get('"quote\\')
        s3.close()
        line = json.loads(server.wait_for_line("PUT"))
        assert line["method"] == "PUT" and line["target"] == "/bucket/k" and line["status"] == 200
        assert line["error"] is None
        assert json.loads(server.wait_for_line("quote"))["error"] == "NoSuchKey"


def test_quiet_logs_no_accesses(folder: Path) -> None:
    with Server(ACL, "--bucket=bucket", "--quiet", data=folder) as server:
        s3 = server.client("bucket")
        s3.put("k", b"hello").ok()
        s3.close()
        server.stop()
        assert not [line for line in server.lines if "/bucket/k" in line]


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_the_log_has_no_secrets_and_no_forged_lines(folder: Path, log_format: str) -> None:
    with Server(ACL, "--bucket=bucket", f"--log-format={log_format}", data=folder) as server:
        s3 = server.client("bucket")
        s3.put("k", b"x").ok()
        target = presign("GET", s3.host, "/bucket/k")
        for name in ("X-Amz-Signature", "X-Amz-%53ignature", "X-Amz-S%69gnature"):
            s3.unsigned("GET", target.replace("X-Amz-Signature", name)).ok()
        s3.unsigned("GET", target + "0")
        s3.using((*ADMIN[:2], "wrong")).get("k")
        s3.get("line\nfeed\x1b[31m")
        s3.get("k", user_agent="\x1b[31mred")
        s3.get("last").error  # noqa: B018
        s3.close()
        server.wait_for_line("/bucket/last")
        log = "\n".join(server.lines)
        assert ADMIN[2] not in log and percent(ADMIN[2]) not in log
        assert target.rpartition("X-Amz-Signature=")[2] not in log, (
            "who reads the log could use the URL"
        )
        assert "\x1b" not in log and not [line for line in server.lines if line.startswith("feed")]


def test_zs3_py_runs_without_any_other_file(tmp_path: Path) -> None:
    shutil.copy(HERE / "zs3.py", tmp_path / "zs3.py")
    with Server(
        ACL, "--bucket=bucket", data=tmp_path / "data", script=tmp_path / "zs3.py", flags=["-I"]
    ) as server:
        s3 = server.client("bucket")
        s3.put("k", b"x").ok()
        s3.close()


# How the server is started: the script or module, the flags, where zs3.py is, and a symlink to it.
STARTS = {
    "no ending": ("zs3", [], "zs3", ""),
    "a link": ("bin/s3d", [], "lib/zs3.py", "bin/s3d"),
    "-m and others": ("zs3", ["-X", "dev", "-B", "-m"], "zs3.py", ""),
}


@pytest.mark.heavy
@pytest.mark.parametrize("how", STARTS)
def test_the_server_starts_under_any_name_through_a_symlink_and_with_dash_m(
    tmp_path: Path, how: str
) -> None:
    name, flags, place, link = STARTS[how]
    (tmp_path / place).parent.mkdir(exist_ok=True)
    shutil.copy(HERE / "zs3.py", tmp_path / place)
    if link:
        (tmp_path / link).parent.mkdir()
        (tmp_path / link).symlink_to(tmp_path / place)
    script = Path(name) if "-m" in flags else tmp_path / name
    data = tmp_path / "data"
    with Server(ACL, "--bucket=bucket", data=data, script=script, flags=flags) as server:
        s3 = server.client("bucket")
        s3.put("k", b"x").ok()
        s3.close()
    # The other files come from beside it, and their `import zs3` gets the running module.
    beside = (tmp_path / place).parent
    (beside / "tools").symlink_to(HERE / "tools")
    (beside / "zs3_dist.py").write_text("import zs3\nraise ImportError(zs3.__file__)")
    command = [sys.executable, *flags, str(script), "--distributed", "--port=0"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert f"zs3: {tmp_path / place}" in ended.stderr.splitlines()


def test_keys_that_are_not_ascii_work_in_the_c_locale(folder: Path) -> None:
    environment = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    folder = folder.with_name("donn\u00e9es")
    script = HERE / "zs3.py"
    with Server(ACL, data=folder, environment=environment, script=script) as server:
        s3 = server.client("bucket")
        s3.on_bucket("PUT").ok()
        s3.put("\u00e9/\u65e5", b"x").ok()
        assert s3.keys() == ["\u00e9/\u65e5"]
        s3.close()
    assert (folder / "bucket/\u00e9/\u65e5").read_bytes() == b"x"


def test_modules_in_the_working_directory_are_not_imported(tmp_path: Path) -> None:
    for name in ("json", "secrets", "calendar", "sitecustomize"):
        (tmp_path / f"{name}.py").write_text(
            "raise SystemExit('imported from the working directory')"
        )
    with Server(ACL, data=tmp_path / "data", script=HERE / "zs3.py") as server:
        s3 = server.client("bucket")
        s3.on_bucket("PUT").ok()
        s3.close()
