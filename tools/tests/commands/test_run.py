"""`zs3 run`: its command, its signals, and what it leaves behind."""

import json
import os
import re
import signal
import subprocess
import sys

import pytest

from support.commands import ZS3, started
from support.environment import clean_environment
from support.servers import reachable
from support.visits import visit

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="uses signals and a Unix shell")


def run(*arguments, **variables):
    environment = clean_environment(**variables)
    command = [*ZS3, "run", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def python(program):
    return "--", sys.executable, "-c", program


@pytest.mark.heavy
def test_the_command_gets_the_variables_and_only_a_temporary_directory_is_served(tmp_path):
    (tmp_path / "data/real").mkdir(parents=True)
    (tmp_path / "temporary").mkdir()
    program = """
import boto3, json, os, urllib.request
urllib.request.urlopen(os.environ["AWS_ENDPOINT_URL_S3"] + "/_zs3/test/reset", b"")
print(json.dumps([[each["Name"] for each in boto3.client("s3").list_buckets()["Buckets"]], {**os.environ}]))
"""  # noqa: E501
    variables = {"ZS3_DATA_DIR": str(tmp_path / "data"), "ZS3_EXTENSION": "mirror"}
    variables |= {"AWS_PROFILE": "production", "AWS_SESSION_TOKEN": "real"}
    variables["TMPDIR"] = str(tmp_path / "temporary")
    done = run("--bucket=photos", "--bucket", "logs", *python(program), **variables)
    assert (done.returncode, done.stderr) == (0, "")
    buckets, seen = json.loads(done.stdout)
    assert buckets == ["logs", "photos"]
    assert seen["ZS3_EXTENSION"] == "mirror"
    assert not seen.keys() & {"AWS_PROFILE", "AWS_SESSION_TOKEN"}
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["data", "real", "temporary"]


@pytest.mark.slow
def test_a_failure_keeps_its_status_and_prints_the_last_requests_even_before_a_reset():
    program = """
import http.client, os
connection = http.client.HTTPConnection(os.environ["AWS_ENDPOINT_URL_S3"][7:])
for method, path in [*[("GET", f"/photos/{n}%1B") for n in range(60)], ("POST", "/moto-api/reset")]:
    connection.request(method, path)
    connection.getresponse().read()
raise SystemExit(7)
"""
    done = run(*python(program))
    assert done.returncode == 7
    lines = done.stderr.splitlines()
    assert len(lines) == 51
    assert lines[-2:] == [r"  GetObject '/photos/59\x1b' -> 404 NoSuchBucket", "  (reset)"]


def test_a_failure_gives_the_reason_for_each_refusal_however_long_ago():
    program = """
import http.client, os
connection = http.client.HTTPConnection(os.environ["AWS_ENDPOINT_URL_S3"][7:])
early = ["GET /photos/cat", "GET /photos/cat", "GET /gone/cat", "POST /moto-api/reset"]
for line in [*early, *["GET /gone/dog"] * 60, "GET /photos/dog"]:
    connection.request(*line.split())
    connection.getresponse().read()
raise SystemExit(1)
"""
    _, first, *others, last = run("--bucket=photos", *python(program)).stderr.splitlines()
    assert first.startswith("  earlier: GetObject /photos/cat -> 403 AccessDenied (")
    assert others == ["  GetObject /gone/dog -> 404 NoSuchBucket"] * 49
    assert "The request is anonymous" in first and "The request is anonymous" in last


def test_a_failure_gives_the_reason_for_a_bad_request():
    program = """
import boto3, os
s3 = boto3.client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL_S3"])
try:
    s3.put_bucket_policy(Bucket="photos", Policy='{"Statement": [{"Effect": "Maybe"}]}')
except s3.exceptions.ClientError as error:
    raise SystemExit(error.response["Error"]["Message"])
"""
    message, *_, last = run("--bucket=photos", *python(program)).stderr.splitlines()
    assert last.endswith(f"400 MalformedPolicy ({message})")


def test_the_earlier_refusals_include_a_bad_request_but_no_injected_fault():
    program = """
import boto3, os, unittest, urllib.request
s3 = boto3.client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL_S3"])
raises = unittest.TestCase().assertRaisesRegex
urllib.request.urlopen(s3.meta.endpoint_url + "/_zs3/test/fail", b'{"error": "AccessDenied"}')
raises(Exception, "AccessDenied", s3.list_objects, Bucket="photos")
raises(Exception, "InvalidBucketName", s3.create_bucket, Bucket="my_videos")
for _ in range(50):
    s3.list_buckets()
raise SystemExit(7)
"""
    done = run("--bucket=photos", *python(program))
    assert done.returncode == 7, done.stderr
    (earlier,) = [line for line in done.stderr.splitlines() if "earlier:" in line]
    assert "400 InvalidBucketName (A bucket name" in earlier


def test_a_failure_shows_only_the_first_50_of_the_earlier_refusals():
    program = """
import http.client, os
connection = http.client.HTTPConnection(os.environ["AWS_ENDPOINT_URL_S3"][7:])
for number in range(120):
    connection.request("GET", f"/photos/{number}")
    connection.getresponse().read()
raise SystemExit(1)
"""
    report = run("--bucket=photos", *python(program)).stderr
    shown = [int(number) for number in re.findall(r"/photos/(\d+) -> 403", report)]
    assert shown == [*range(50), *range(70, 120)]


def test_a_reason_that_quotes_a_client_shows_no_control_character():
    program = r"""
import http.client, os
connection = http.client.HTTPConnection(os.environ["AWS_ENDPOINT_URL_S3"][7:])
connection.request("GET", "/photos/cat", headers={"Origin": "http://a\tb"})
connection.getresponse().read()
raise SystemExit(1)
"""
    report = run("--bucket=photos", *python(program)).stderr
    assert r"from the origin http://a\tb." in report and "\t" not in report


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        (["--", "no-such-command"], 127, "cannot run no-such-command"),
        (["--", os.devnull], 126, "cannot run"),
        (["sh", "-c", "kill -PIPE $$"], 128 + 13, "sent no S3 request"),
        (["--"], 2, "a command must follow --"),
        (["--data-dir", "data", "--", "true"], 2, "--data-dir is not supported"),
        (["--host=", "--", "true"], 2, "--host needs an address"),
        (["--bucket=Not_Valid", "--", "true"], 2, "is not a valid bucket name"),
    ],
)
def test_exit_statuses(arguments, status, message):
    done = run(*arguments)
    assert done.returncode == status and message in done.stderr


def test_the_command_gets_an_option_with_a_space_unchanged():
    done = run("sh", "-c", 'echo "$0"', "--grep two words")
    assert done.returncode == 0 and done.stdout == "--grep two words\n"


WAITING = """
import os, signal, sys
numbers = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1}
assert not signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print(os.environ["AWS_ENDPOINT_URL_S3"], file=sys.stderr, flush=True)
while (number := signal.sigwait(numbers)) != signal.SIGTERM:
    print(signal.Signals(number).name, file=sys.stderr, flush=True)
sys.exit(3)
"""


def test_signals_reach_the_command_while_the_server_keeps_running(tmp_path):
    with started(*ZS3, "run", *python(WAITING), TMPDIR=str(tmp_path)) as server:
        for number in (signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
            server.process.send_signal(number)
            server.wait_for_line(f"^{number.name}$")
            assert visit(server, "/_zs3/health").status == 200
    assert server.lines[1:4] == ["SIGINT", "SIGHUP", "SIGUSR1"]
    assert server.process.returncode == 3 and not os.listdir(tmp_path)


@pytest.mark.slow
def test_without_a_command_it_listens_on_loopback_until_it_is_stopped(tmp_path):
    with started(*ZS3, "run", TMPDIR=str(tmp_path), ZS3_HOST="0.0.0.0") as server:
        assert visit(server, "/_zs3/test/reset", "POST").status == 200
        assert not reachable("127.0.0.2", server.port)
        taken = run(f"--port={server.port}", "true", TMPDIR=str(tmp_path))
        assert taken.returncode == 1 and "cannot listen" in taken.stderr
    assert server.process.returncode == 0 and not os.listdir(tmp_path)
