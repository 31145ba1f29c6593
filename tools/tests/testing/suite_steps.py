"""What the code of a generated suite does, and a program that runs such a suite several times.

Each setup, teardown and test is a step. It writes a line to $SUITE_LOG, and sends its requests to
$AWS_ENDPOINT_URL_S3, as an SDK would. Importing boto3 would take longer than the whole suite.
"""

import contextlib
import gc
import http.client
import importlib
import json
import os
import re
import sys
import time
import unittest

import pytest

REGION_VARIABLES = ("AWS_DEFAULT_REGION", "AWS_REGION")
SLOW_IMPORTS = ("botocore.httpsession", "parameterized", "pytest_asyncio", "pytest_rerunfailures")
FAILED = set()  # the steps that have failed in this process


def has_zs3():
    return os.environ["SUITE_HAS_ZS3"] == "yes"


def use_zs3(**options):
    """Return the decorator, or in the run without zs3, a decorator that changes nothing."""
    if not has_zs3():
        return lambda target: target
    testing = importlib.import_module("zs3_tools.testing")
    return testing.use_zs3(**options) if options else testing.use_zs3


def log(step, **findings):
    with open(os.environ["SUITE_LOG"], "a") as file:
        print(json.dumps({"step": step, **findings}), file=file)


def send(step, method, path):
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    headers = {
        "Authorization": f"AWS4-HMAC-SHA256 Credential=any/{now[:8]}/us-east-1/s3/aws4_request,"
        f" SignedHeaders=host;x-amz-content-sha256;x-amz-date, Signature={'0' * 64}",
        "x-amz-content-sha256": "UNSIGNED-PAYLOAD",
        "x-amz-date": now,
        "User-Agent": step,
    }
    address = os.environ["AWS_ENDPOINT_URL_S3"].removeprefix("http://")
    with contextlib.closing(http.client.HTTPConnection(address)) as connection:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        assert response.status < 300 or response.status == 404, response.read()
        return response.read().decode()


def keys(step):
    return re.findall("<Key>(.*?)</Key>", send(step, "GET", "/data"))


def fail(step, failure):
    """Raise an error "always", "once" or "never"."""
    if failure == "always" or (failure == "once" and step not in FAILED):
        FAILED.add(step)
        raise TimeoutError(step)


def set_up(step, failure="never", region=None):
    """Upload an object unless an earlier attempt has left it, perhaps fail, and upload another."""
    log(step)
    if region:
        os.environ[region[0]] = region[1]
    send(step, "PUT", "/data")
    if f"{step}/1" not in keys(step):
        send(step, "PUT", f"/data/{step}/1")
    fail(step, failure)
    send(step, "PUT", f"/data/{step}/2")


def tear_down(step):
    """Delete an object, whoever has stored it, and leave another object."""
    log(step)
    for key in keys(step)[:1]:
        send(step, "DELETE", f"/data/{key}")
    send(step, "PUT", f"/data/{step}")


def findings(step):
    found = {"region": [os.environ.get(name) for name in REGION_VARIABLES]}
    with contextlib.suppress(RuntimeError, ValueError):  # it has no server, or no events
        server = importlib.import_module("zs3_tools.testing").current_server()
        found["requests"] = [str(request) for request in server.requests()]
        found["events"] = [event["s3"]["object"]["key"] for event in server.events()]
    return found | {"data": keys(step)}


def check(step, address, failure="never"):
    """Log what a test finds, and then change all of it. `address` selects the test alone."""
    log(step, address=address, found=findings(step) if has_zs3() else None)
    send(step, "PUT", "/data")
    tear_down(f"{step}.end")
    os.environ["AWS_DEFAULT_REGION"] = "sa-east-1"
    fail(step, failure)


def address_of(test):
    """Return the name by which the current runner selects a TestCase's test."""
    return os.environ.get("PYTEST_CURRENT_TEST", test.id()).removesuffix(" (call)")


def with_samples(case):
    """A class decorator that replaces setUpClass, as freezegun's and time-machine's do."""
    original = case.setUpClass.__func__

    def set_up_class(cls):
        original(cls)
        set_up(f"{cls.__name__}.with_samples")

    case.setUpClass = classmethod(set_up_class)
    return case


def main():
    """For each line of input, run pytest or unittest in a fork, which has the slow imports."""
    for name in SLOW_IMPORTS:
        importlib.import_module(name)
    importlib.import_module("zs3_tools.testing").start(extension="events").stop()  # fills caches
    gc.freeze()
    for line in sys.stdin:
        runner, arguments, variables = json.loads(line)
        if child := os.fork():
            os.waitpid(child, 0)
            print(flush=True)
            continue
        os.environ.update(variables)
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        if runner == "unittest":
            unittest.main(None, argv=["unittest", *arguments])
        sys.exit(pytest.main(arguments))


if __name__ == "__main__":
    main()
