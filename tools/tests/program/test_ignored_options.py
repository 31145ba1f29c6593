"""No option or variable is silently ignored, and a secret in the wrong place stays out of logs."""

import contextlib

import pytest

import zs3
from support.servers import ACL, Server, run_zs3
from zs3_tools.program.arguments import read_arguments

SECRET = "hunter2"
MISPLACED = [
    f"admin:ann:{SECRET}",
    f"https://ann:{SECRET}@example.com",
    f"-----BEGIN PRIVATE KEY-----\n{SECRET}\n-----END PRIVATE KEY-----",
]
EXTENSIONS = "--extension=https,mirror,events,usage"
OPTIONS = [option.name for option in read_arguments([EXTENSIONS]).api.options]


def error_of(*flags, extensions=(EXTENSIONS,)):
    """Return the error that the options cause, or the values that could appear in the banner."""
    try:
        args = read_arguments([*extensions, *flags])
    except ValueError as error:
        return str(error)
    return str([args.host, args.data_dir, args.advertise, args.bootstrap, args.forget])


@pytest.mark.parametrize("option", sorted(set(OPTIONS) - {"acl", "cluster-secret"}))
def test_a_misplaced_secret_is_not_shown(option, tmp_path, monkeypatch):
    variable = zs3.variable_of(option)
    is_built_in = any(each.name == option for each in zs3.API.options)
    needed = [] if is_built_in else [EXTENSIONS]  # loading them takes most of the time
    for text in MISPLACED:
        (tmp_path / "file").write_text(text)
        assert SECRET not in error_of(f"--{option}={text}", extensions=needed)
        assert SECRET not in error_of(f"--{option}x={text}", extensions=needed)
        for name, value in (("", text), ("_FILE", text), ("_FILE", str(tmp_path / "file"))):
            with monkeypatch.context() as patch:
                patch.setenv(variable + name, value)
                assert SECRET not in error_of(extensions=needed)


@pytest.mark.parametrize("name", ["ZS3_ACL", "ZS3_CLUSTER_SECRET", "MINIO_ROOT_PASSWORD"])
def test_a_secret_in_place_of_a_path_is_not_shown(name, monkeypatch):
    monkeypatch.setenv(f"{name}_FILE", SECRET)
    assert error_of().startswith(f"{name}_FILE must be the path") and SECRET not in error_of()


def test_a_password_file_for_another_option_is_not_shown(tmp_path, monkeypatch):
    (tmp_path / "file").write_text(SECRET)
    monkeypatch.setenv("ZS3_PORT_FILE", str(tmp_path / "file"))
    assert error_of().startswith("ZS3_PORT_FILE: the file's content is not an integer")
    monkeypatch.setenv("ZS3_EXTENSION_FILE", str(tmp_path / "file"))
    assert "ZS3_EXTENSION_FILE" in error_of() and SECRET not in error_of()


def test_the_value_of_an_unknown_option_is_not_shown():
    assert error_of("--token", SECRET) == "unrecognized arguments: --token ..."
    for flag in (f"-p{SECRET}", f"--bucket=ann:{SECRET}", f"--domain=Admin:ann:{SECRET}"):
        assert SECRET not in error_of(flag)


def test_an_option_and_its_secret_in_one_argument_are_told_apart():
    hint = "an option and its value must be separate arguments"
    assert error_of(f"--acl admin:ann:{SECRET}") == f"unrecognized arguments: --acl ...; {hint}"
    assert SECRET not in error_of(f"--acl\t{SECRET}") + error_of(f"--acl:{SECRET}")
    assert hint not in error_of("--token=two words")
    assert SECRET not in error_of(f"--acl admin:ann:{SECRET}==")  # as Base64 may end


def test_a_session_token_is_not_logged(tmp_path):
    with Server(ACL, data=tmp_path / "data") as server, contextlib.closing(server.client()) as s3:
        s3.unsigned("GET", f"/photos/k?X-Amz-Security-Token={SECRET}&continuation-token=shown")
        assert "Token=...&continuation-token=shown" in server.wait_for_line("GET /photos/k")


@pytest.mark.parametrize("name", ["ZS3_MIRROR_FILE", "ZS3_CERTIFICATE", "ZS3_QUOTA", "ZS3_EVENTS"])
def test_a_variable_without_its_extension_stops_the_start(name, tmp_path):
    done = run_zs3("--port=0", f"--data-dir={tmp_path}/data", "--extension=", **{name: "x"})
    assert done.returncode == 2 and f"{name} is set, but it needs --extension=" in done.stderr
    assert not (tmp_path / "data").exists()


def test_extensions_from_flags_and_the_environment_are_combined(monkeypatch):
    monkeypatch.setenv("ZS3_EXTENSION", "watch")
    args = read_arguments(["--extension=object-lock", "--extension", "temporary-keys"])
    assert args.api.extensions == {"watch", "object-lock", "temporary-keys"}
    assert not read_arguments(["--extension="]).api.extensions


def test_a_mistyped_extension_gets_the_list_of_names():
    with pytest.raises(ValueError, match=r"The extensions are .*object-lock, temporary-keys"):
        read_arguments(["--extension=objectlock"])


def test_the_banner_names_each_setting_that_has_no_effect(tmp_path):
    variables = {
        "ZS3_QIUET": "1",
        "ZS3_BOOTSTRAP": "localhost:1",
        "ZS3_DOMAIN": "a.test",
        "ZS3_DOMAIN_FILE": "domain",
        "MINIO_KMS_SECRET_KEY": SECRET,
        "ZS3_SERVICE_HOST": "10.0.0.1",  # set by Kubernetes
    }
    flags = ACL, "--public-read=one", "--public-read=two", "--extension=watch"
    with Server(*flags, data=tmp_path / "data", environment=variables) as server:
        server.wait_for_line("the first --public-read is ignored")
    warned = {line.split()[1] for line in server.lines if " is ignored: " in line}
    assert warned == {
        "ZS3_QIUET",
        "ZS3_BOOTSTRAP",
        "ZS3_DOMAIN_FILE",
        "MINIO_KMS_SECRET_KEY",
        "the",
    }
    assert "full server, with the extensions: watch" in server.lines
    assert SECRET not in "".join(server.lines)


def test_mc_admin_is_rejected_with_the_equivalent_option(tmp_path):
    with Server(ACL, "--bucket=minio", data=tmp_path / "data") as server:
        s3 = server.client("minio")
        agent = {"user-agent": "MinIO (linux; amd64) madmin-go/3.0.70"}
        answer = s3.on_key("PUT", "admin/v3/add-user", {"accessKey": "web"}, b"x", agent)
        assert answer.error == "NotImplemented" and "--acl, such as writer:web:" in str(answer.body)
        assert not s3.keys()
        s3.put("admin/v3/add-user", b"x").ok()  # other clients can still store this key
        s3.close()


def test_an_option_loads_its_extension_but_a_variable_loads_none_into_a_test(monkeypatch):
    monkeypatch.setenv("ZS3_MIRROR", "http://a:b@localhost:1")
    assert read_arguments(["--quota", "photos=1G"]).api.extensions == {"usage"}


@pytest.mark.parametrize(
    "arguments",
    [
        ["--port=0", "{} --cluster-secret=hunter2"],
        ["--port=0", "--data-dir={} --bucket=photos"],
        ["server", "--port=0", "{} --console-address :0"],
        ["server", "--port=0", "{} --certs-dir /certs"],
        ["server", "--port=0", "{} -console-address :0"],
        ["server", "--port=0", "{} -S /certs"],
        ["backup", "{}", "{}-copy --include=/etc/zs3"],
    ],
)
def test_a_path_with_an_option_in_one_argument_creates_nothing(tmp_path, arguments):
    (tmp_path / "data").mkdir()
    done = run_zs3(*(argument.format(tmp_path / "data") for argument in arguments))
    assert done.returncode == 2 and "must be separate arguments" in done.stderr
    assert "hunter2" not in done.stderr and [path.name for path in tmp_path.rglob("*")] == ["data"]


@pytest.mark.parametrize("argument", ["server /data", "server ./data"])
def test_a_command_with_its_path_in_one_argument_creates_nothing(tmp_path, monkeypatch, argument):
    monkeypatch.chdir(tmp_path)
    assert run_zs3("--port=0", argument).returncode == 2 and not any(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["old --copy/data", "my data", "a -- b", "a -b 2", "a--b"])
def test_an_unusual_name_is_still_a_data_directory(tmp_path, name):
    (tmp_path / "old --copy").mkdir()
    with Server(data=tmp_path / name) as server:
        assert server.healthy()
