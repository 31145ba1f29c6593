"""The commands of the guide "Migrating from LocalStack"."""

import json
import re
import sys

import pytest

from support.boto import client
from support.commands import ZS3, started
from support.servers import HERE
from support.visits import visit

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="stops the server with a signal")
GUIDE = (HERE / "docs/guides/migrate-from-localstack.md").read_text().replace("\\\n", "")
ARGUMENTS = re.search(r"(?m)^zs3 (run .*)", GUIDE)[1].split()
DOMAIN = "s3.localhost.localstack.cloud:4566"


@pytest.fixture(scope="module")
def server():
    with started(*ZS3, *(word.replace("4566", "0") for word in ARGUMENTS), "--quiet") as process:
        yield process


def preflight(server, origin):
    headers = {"Origin": origin, "Access-Control-Request-Method": "PUT"}
    return visit(server, "/photos/cat", "OPTIONS", headers)


def test_the_compose_file_has_the_same_options():
    command = re.search(r"(?s)command: >(.*?)ports:", GUIDE)[1]
    assert set(command.split()) == {*ARGUMENTS, "--host=0.0.0.0"}


def test_unsigned_links_work_with_localstacks_host_names(server):
    client(server, ("admin", "test", "test")).put_object(Bucket="photos", Key="cat", Body=b"meow")
    for host in ("localhost:4566", "localstack:4566", DOMAIN):
        assert visit(server, "/photos/cat", headers={"Host": host}).body == b"meow"
    assert visit(server, "/cat", headers={"Host": f"photos.{DOMAIN}"}).body == b"meow"
    assert visit(server, "/photos/cat", "PUT").status == 403
    assert preflight(server, "http://localhost:5173").status == 200


def test_initialization_is_reported_as_complete(server):
    assert visit(server, "/_localstack/init/ready").body.decode() in GUIDE
    assert json.loads(visit(server, "/_localstack/init/ready").body)["completed"] is True
    assert json.loads(visit(server, "/_localstack/init").body)["completed"]["READY"] is True


def test_the_health_response_has_the_fields_that_localstack_requires(server):
    health = json.loads(visit(server, "/_localstack/health").body)
    assert health.keys() == {"edition", "services", "version"}
    assert health["services"] == {"s3": "running"}


def test_errors_recommend_options_and_not_the_variables_that_run_ignores(server):
    wrong_host = visit(server, "/photos/cat", headers={"Host": "s3.example.com"}).body
    wrong_origin = visit(server, "/photos", "POST", {"Origin": "http://localhost:1"}).body
    assert b"--domain" in wrong_host and b"--cors-origin" in wrong_origin
    visit(server, "/photos", headers={"Origin": "http://localhost:1"})
    reasons = visit(server, "/_zs3/test/requests").body
    assert b"No CORS rule" in reasons and b"ZS3_" not in wrong_host + wrong_origin + reasons
