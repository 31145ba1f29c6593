"""A value in an ordinary odd form means the same as the clean value, or causes a message."""

import argparse
import sys

import pytest

import zs3
from support.servers import Server
from zs3_tools.program.arguments import parse_arguments, read_arguments
from zs3_tools.program.banner import print_banner
from zs3_tools.program.options import minio_credentials

CLEAN_VALUES = {
    "port": "9100",
    "host": "127.0.0.1",
    "data-dir": "store",
    "bucket": "photos,videos",
    "public-read": "photos",
    "cors-origin": "https://app.example",
    "domain": "s3.test",
    "signed-host": "minio:9000",
    "trusted-proxy": "10.0.0.0/8",
    "workers": "1",
    "fsync": "1",
    "min-part-size": "100",
    "page-port": "9101",
    "extension": "usage,watch",
    "upload-expiry": "2d",
    "log-format": "json",
    "bootstrap": "a:9000,b:9000",
    "advertise": "a:9000",
    "replicas": "5",
}
FORMS = ["{}\n", "{}\r", " {} ", '"{}"', "'{}'\r\n", "\ufeff{}", "{}\xa0", "\u201c{}\u201d"]


@pytest.fixture(autouse=True)
def empty_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", CLEAN_VALUES)
def test_every_source_gives_the_clean_value(name, tmp_path, monkeypatch):
    expected = zs3.read_option(name, CLEAN_VALUES[name])
    variable = zs3.variable_of(name)
    monkeypatch.setenv(f"{variable}_FILE", "~/value\n")
    (tmp_path / "home").mkdir()
    for form in FORMS if name == "data-dir" else [*FORMS, "{} # a comment"]:
        text = form.format(CLEAN_VALUES[name])
        assert zs3.read_option(name, text) == expected, form
        (tmp_path / "home/value").write_text(text, encoding="utf-8")
        assert zs3.read_option(name) == expected, form
        with monkeypatch.context() as patch:
            patch.setenv(variable, text)
            assert zs3.read_option(name) == expected, form


@pytest.mark.parametrize("text", ["true", "True", "YES", "on", "false", "No", "OFF", "0"])
def test_a_switch_takes_the_usual_words(text, monkeypatch):
    monkeypatch.setenv("ZS3_FSYNC", text)
    assert read_arguments([]).fsync == (text.lower() in ("true", "yes", "on"))


@pytest.mark.parametrize("path", ["~/s3", "store ", '"store"'])
def test_a_directory_that_exists_under_an_odd_name_stays_in_use(path, tmp_path):
    cleaned = read_arguments([f"--data-dir={path}"])
    assert cleaned.data_dir in (str(tmp_path / "home/s3"), "store") and not cleaned.warnings
    (tmp_path / path).mkdir(parents=True)
    kept = read_arguments([f"--data-dir={path}"])
    assert kept.data_dir == path and "--data-dir" in kept.warnings[0]


@pytest.mark.parametrize("path", ["$HOME/s3", "${PWD}/s3", "data # the objects", "~nobody-here/s3"])
def test_a_doubtful_directory_causes_a_warning(path):
    assert "--data-dir" in read_arguments([f"--data-dir={path}"]).warnings[0]


@pytest.mark.parametrize(
    ("name", "text", "secret"),
    [
        ("MINIO_ROOT_PASSWORD", "hunter2\n", "hunter2\n"),
        ("MINIO_ROOT_PASSWORD", " hunter2", " hunter2"),
        ("MINIO_ROOT_PASSWORD", "hunter2 # mine", "hunter2 # mine"),
        ("ZS3_ACL", "admin:app:hunter2 # the admin", "hunter2 # the admin"),
        ("ZS3_ACL", 'admin:app:"hunter2"', '"hunter2"'),
        ("ZS3_ACL", "admin:app: hunter2", " hunter2"),
    ],
)
def test_a_doubtful_secret_key_is_kept_and_its_variable_is_named(name, text, secret, monkeypatch):
    monkeypatch.setenv(name, text)
    args = read_arguments([])
    assert [each.secret for each in args.credentials.values()] == [secret]
    (warning,) = args.warnings
    assert name in warning and "hunter2" not in warning


def test_cleaning_never_shortens_a_secret_key():
    assert zs3.read_option("acl", '"admin:app:a #b"')["app"].secret == "a #b"
    with pytest.raises(ValueError, match="entry 2"):
        zs3.read_option("acl", "admin:app:a #b,reader:bob")


def test_an_extension_gets_a_valid_value_unchanged_and_an_invalid_value_cleaned():
    def parse_digits(text):
        if not text.isdigit():
            raise argparse.ArgumentTypeError("not digits")
        return text

    assert zs3.read_option(zs3.Option("any", "", "TEXT", str), ' "1" ') == ' "1" '
    assert zs3.read_option(zs3.Option("digits", "", "N", parse_digits), ' "1" ') == "1"


def test_the_server_logs_doubts_but_not_the_variables_that_it_uses(tmp_path):
    variables = {
        "MINIO_ROOT_USER": "app\n",
        "MINIO_ROOT_PASSWORD": "hunter2\n",
        "MINIO_PROMETHEUS_AUTH_TYPE": "public\n",
    }
    with Server("--extension=metrics", data=tmp_path / "data", environment=variables) as server:
        server.wait_for_line("MINIO_ROOT_PASSWORD: the value begins or ends with")
        s3 = server.client(credential=("admin", "app", "hunter2\n"))
        s3.service().ok()
        s3.unsigned("GET", "/_zs3/metrics").ok()
        s3.close()
    assert not any("ignored" in line or "hunter2" in line for line in server.lines)


@pytest.mark.parametrize("name", ["bucket", "public-read", "extension", "cors-origin", "my-secret"])
def test_a_comment_in_a_list_file_ends_with_its_line(name, tmp_path, monkeypatch):
    (tmp_path / "list").write_text("usage # the first\nwatch  # the second\nmetrics\n")
    monkeypatch.setenv(f"{zs3.variable_of(name)}_FILE", "list")
    assert zs3.environment(zs3.variable_of(name)) == "usage,watch,metrics"


def test_a_secret_of_several_lines_keeps_what_looks_like_a_comment(tmp_path, monkeypatch):
    (tmp_path / "secret").write_text("first #1\nsecond\n")
    monkeypatch.setenv("ZS3_CLUSTER_SECRET_FILE", "secret")
    assert zs3.read_option("cluster-secret") == "first #1,second"


def test_an_invalid_root_user_that_acl_overrides_causes_a_warning(monkeypatch, capfd):
    monkeypatch.setenv("MINIO_ROOT_USER", '"root"')
    args = parse_arguments(["--acl=admin:alice:correct-horse", "--data-dir=."])
    print_banner(args)
    assert "MINIO_ROOT_USER is enclosed in quotes" in capfd.readouterr().err


def test_an_empty_root_password_does_not_override_its_file(tmp_path, monkeypatch):
    """Compose turns a variable that is not set into an empty variable."""
    (tmp_path / "password").write_text("correct-horse\n")
    monkeypatch.setenv("MINIO_ROOT_PASSWORD", "")
    monkeypatch.setenv("MINIO_ROOT_PASSWORD_FILE", "password")
    assert minio_credentials()["minioadmin"].secret == "correct-horse"


def test_a_test_server_does_not_inherit_a_mirror_from_the_environment(monkeypatch):
    with zs3.start() as target:
        monkeypatch.setenv("ZS3_EXTENSION", "mirror")
        monkeypatch.setenv("ZS3_MIRROR", target.url.replace("//", "//minioadmin:minioadmin@"))
        with pytest.raises(ValueError, match="to your backup"):
            zs3.start()
        zs3.start(extension="mirror").stop()
        with pytest.raises(ValueError, match="to your backup"):
            zs3.start(mirror=False)


@pytest.mark.skipif(sys.platform == "win32", reason="does not apply: clusters need a Unix system")
@pytest.mark.parametrize("options", [{}, {"distributed": True}, {"own_process": True}], ids=str)
@pytest.mark.parametrize("name", ["ZS3_BOOTSTRAP", "ZS3_DISCOVER"])
def test_a_test_server_does_not_inherit_a_cluster_from_the_environment(monkeypatch, name, options):
    monkeypatch.setenv("ZS3_DISTRIBUTED", "1")
    monkeypatch.setenv("ZS3_CLUSTER_SECRET", "5e" * 32)
    monkeypatch.setenv(name, "1" if name == "ZS3_DISCOVER" else "127.0.0.1:1")
    with pytest.raises(ValueError, match=f"{name} would make this test server a node"):
        zs3.start(**options)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="does not apply: clusters need a Unix system")
def test_a_test_server_can_be_a_cluster_of_its_own(monkeypatch):
    monkeypatch.setenv("ZS3_DISTRIBUTED", "1")
    with zs3.start(bucket="photos") as alone:
        assert alone.client().list_objects_v2(Bucket="photos")["KeyCount"] == 0
