"""A server follows the renewals of its certificate, and says so if it cannot."""

import contextlib
import json
import ssl
import sys

import pytest

import zs3
from support.boto import raw_client
from support.chains import issue
from zs3_tools.server.serving.own_paths import STATUS_PATH

OLD = issue("localhost")
NEW = issue("localhost")


@contextlib.contextmanager
def serving(path):
    with (
        zs3.start(extension="https", certificate=path, acl="admin:owner:owner-secret") as server,
        contextlib.closing(raw_client(server)) as s3,
    ):
        yield s3


def certificate_of(s3):
    return ssl.get_server_certificate(("127.0.0.1", s3.ports[0]))


def problems_of(s3):
    return json.loads(s3.request("GET", STATUS_PATH).ok().body)["certificate"]["problems"]


@pytest.mark.skipif(sys.platform == "win32", reason="does not apply: symlinks need privileges")
def test_a_renewal_can_replace_a_link_to_a_directory_as_kubernetes_does(tmp_path):
    issued = {"old": OLD, "new": NEW}
    for name, own in issued.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "server.pem").write_text(own.pem + own.key_pem)
    (tmp_path / "..data").symlink_to("old")
    (tmp_path / "server.pem").symlink_to("..data/server.pem")
    with serving(tmp_path / "server.pem") as s3:
        for name in ("new", "old"):
            (tmp_path / "next").symlink_to(name)
            (tmp_path / "next").replace(tmp_path / "..data")
            assert certificate_of(s3) == issued[name].pem


def test_a_failed_renewal_is_logged_once_and_needs_attention_until_it_is_fixed(tmp_path, caplog):
    path = tmp_path / "server.pem"
    path.write_text(OLD.pem + OLD.key_pem)
    with serving(path) as s3:
        path.write_text(NEW.pem)
        [problem] = problems_of(s3)
        assert "still uses the previous HTTPS certificate" in problem
        assert certificate_of(s3) == OLD.pem
        assert caplog.text.count("keeping the previous certificate") == 1

        path.write_text(NEW.pem + NEW.key_pem)
        assert problems_of(s3) == []
        assert certificate_of(s3) == NEW.pem
