"""Which directory the image serves, beside the choices of 1.9.0 and 1.10.0.

The volumes are real directories. Only the kernel's table of mounts is a fake."""

import itertools
import json
import subprocess
import sys
from pathlib import Path

import pytest

import zs3
from cluster import wait_until
from releases import RELEASES
from support.boto import client
from support.commands import started
from support.environment import clean_environment
from support.minio_volumes import Old
from support.patches import patch_zs3
from support.releases import unpack
from support.servers import HERE, program
from zs3_tools.commands._server import container, volumes

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the image runs on Linux")

CONTENTS = {
    "empty": ["lost+found/"],
    "stray": [".gitkeep"],
    "seeds": ["seed/logo.txt"],  # a directory that could be a bucket
    "idle": [".tmp/", "photos/"],  # a server has used it, but it has no objects
    "used": [".tmp/", "photos/cat"],
}
STATES = [(kind, content) for kind in ("anonymous", "mounted") for content in CONTENTS]
# A row is a state of /data, and a column is a state of Bitnami's volume, both in the order of
# STATES. The letters are the choices of 1.9.0, 1.10.0 and today: D is /data, and B is Bitnami's.
CHOICES = """
                 anonymous                     mounted
                 empty stray seeds idle  used  empty stray seeds idle  used
anonymous empty  DDD   DBD   DBB   DBB   DBB   BBB   BBB   BBB   BBB   BBB
anonymous stray  DDD   DBD   DBB   DBB   DBB   BDB   BBB   BBB   BBB   BBB
anonymous seeds  DDD   DBD   DBB   DBB   DBB   BDB   BBB   BBB   BBB   BBB
anonymous idle   DDD   DBD   DBB   DBB   DBB   BDD   BBD   BBB   BBB   BBB
anonymous used   DDD   DBD   DBB   DBD   DBB   BDD   BBD   BBB   BBD   BBB
mounted   empty  DDD   DBD   DBB   DBB   DBB   BBB   BBB   BBB   BBB   BBB
mounted   stray  DDD   DBD   DBB   DBB   DBB   BDB   BBB   BBB   BBB   BBB
mounted   seeds  DDD   DBD   DBB   DBB   DBB   BDB   BBB   BBB   BBB   BBB
mounted   idle   DDD   DBD   DBB   DBB   DBB   BDD   BBD   BBB   BBB   BBB
mounted   used   DDD   DBD   DBB   DBD   DBB   BDD   BBD   BBB   BBD   BBB
"""
TABLE = {
    (data, bitnami): letters
    for data, line in zip(STATES, CHOICES.strip().splitlines()[2:], strict=True)
    for bitnami, letters in zip(STATES, line.split()[2:], strict=True)
}
# Prints a release's choice for each container. It gets their directories and tables of mounts.
CHOOSE = """
import json, os, pathlib, sys, types
sys.modules.setdefault("zs3_tools", types.ModuleType("")).__path__ = [os.path.abspath("tools")]
import zs3
from zs3_tools.commands._server import container
module = sys.modules[container.default_volume.__module__]
for module.DEFAULT_VOLUME, module.BITNAMI_VOLUME, mounts in json.load(sys.stdin):
    for each in [each for each in [*sys.modules.values()] if "MOUNTINFO" in vars(each)]:
        each.MOUNTINFO = sys.argv[1]
    pathlib.Path(sys.argv[1]).write_text(mounts)
    pathlib.Path.read_bytes = lambda path: mounts.encode()  # for the earlier releases
    pathlib.Path.read_text = lambda path, *arguments, **options: mounts
    print("B" if container.default_volume() == module.BITNAMI_VOLUME else "D")
"""


def fill(directory: Path, names: list[str]) -> str:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).mkdir() if name.endswith("/") else (directory / name).touch()
    return str(directory)


def mount_table(kinds: dict[str, str]) -> str:
    """Return /proc/self/mountinfo for mount points, each with an anonymous or a mounted volume."""
    sources = {"anonymous": f"/volumes/{'a' * 64}/_data", "mounted": "/srv/storage"}
    rows = [("/", "/"), *((sources[kind], point) for point, kind in kinds.items())]
    return "".join(f"2 1 8:1 {source} {point} rw - ext4 /dev/sda rw\n" for source, point in rows)


@pytest.fixture
def mount(monkeypatch, tmp_path_factory):
    """A function that sets the table of mounts."""
    path = tmp_path_factory.mktemp("proc") / "mountinfo"
    patch_zs3(monkeypatch, "MOUNTINFO", str(path))
    return lambda kinds: path.write_text(mount_table(kinds))


def choices(source: Path, directory: Path, declares_bitnami: bool = True) -> dict:
    """Return the choice of the code in `source` for each combination of states."""
    paths = {
        (name, content): fill(directory / name / content, names)
        for name, (content, names) in itertools.product(("data", "bitnami"), CONTENTS.items())
    }
    containers = []
    for (data_kind, data), (bitnami_kind, bitnami) in TABLE:
        kinds = {paths["data", data]: data_kind}
        if declares_bitnami or bitnami_kind == "mounted":
            kinds[paths["bitnami", bitnami]] = bitnami_kind
        containers.append((paths["data", data], paths["bitnami", bitnami], mount_table(kinds)))
    options = {"cwd": source, "env": clean_environment(), "text": True}
    command = [sys.executable, "-c", CHOOSE, directory / "mountinfo"]
    output = subprocess.check_output(command, input=json.dumps(containers), **options)
    return dict(zip(TABLE, output.split(), strict=True))


def test_the_image_chooses_as_the_table_says(tmp_path):
    assert choices(HERE, tmp_path) == {states: letters[2] for states, letters in TABLE.items()}


@pytest.mark.slow
@pytest.mark.parametrize(("column", "commit"), [(0, RELEASES["1.9.0"]), (1, RELEASES["1.10.0"])])
def test_earlier_images_chose_as_the_table_says(tmp_path, column, commit):
    names = ("zs3.py", "tools/commands", "tools/extensions")
    unpack(commit, tmp_path / "release", *names)
    (tmp_path / "release/tools/__init__.py").touch()  # or an installed copy would be merged in
    found = choices(tmp_path / "release", tmp_path, declares_bitnami=commit != RELEASES["1.9.0"])
    assert found == {states: letters[column] for states, letters in TABLE.items()}


def test_the_table_never_passes_over_objects_and_keeps_the_directory_that_1_10_0_served():
    for (data, bitnami), (_, before, now) in TABLE.items():
        contents = {"D": data[1], "B": bitnami[1]}
        objects = {name for name in "DB" if contents[name] == "used"}
        if contents["B"] == "seeds":  # nothing but buckets belongs in Bitnami's directory
            objects.add("B")
        assert not objects or now in objects
        if before in objects or (contents[before] == "idle" and not objects):
            assert now == before


@pytest.mark.parametrize(
    "names",
    [
        [".minio.sys/format.json", "photos/cat/xl.meta"],
        [".zs3/.tmp/", ".zs3/photos/cat"],
        [".meta/", "photos/", ".versions/photos/cat/1"],
    ],
    ids=["MinIO's", "imported", "noncurrent"],
)
def test_every_kind_of_object_outweighs_an_idle_volume(tmp_path, monkeypatch, mount, names):
    data = fill(tmp_path / "data", names)
    bitnami = fill(tmp_path / "bitnami", CONTENTS["idle"])
    monkeypatch.setattr(volumes, "DEFAULT_VOLUME", data)
    monkeypatch.setattr(volumes, "BITNAMI_VOLUME", bitnami)
    mount({data: "anonymous", bitnami: "mounted"})
    assert volumes.default_volume() == data


@pytest.mark.parametrize(
    ("arguments", "variables"),
    [
        (["server", volumes.BITNAMI_VOLUME], {}),
        ([f"--data-dir={volumes.BITNAMI_VOLUME}"], {}),
        ([], {"MINIO_DATA_DIR": volumes.BITNAMI_VOLUME}),
        ([], {}),
    ],
)
def test_a_hidden_volume_stops_the_container_however_it_is_named(tmp_path, arguments, variables):
    table = mount_table({"/bitnami": "mounted", volumes.BITNAMI_VOLUME: "anonymous"})
    (tmp_path / "mountinfo").write_text(table)
    command = entry_point(
        "minio", tmp_path, f"import zs3; patch_names(MOUNTINFO='{tmp_path}/mountinfo')"
    )
    options = {"env": clean_environment(**variables), "text": True, "timeout": 60}
    done = subprocess.run([*command, *arguments], capture_output=True, check=False, **options)
    assert done.returncode == 2 and "MINIO_DATA_DIR=/mnt/minio/data" in done.stderr


def entry_point(name: str, directory: Path, preparation: str) -> list[str]:
    """Return the command of one of the image's programs, which writes only to a directory."""
    return program(
        f"import pathlib; from {container.__package__} import container, volumes; {preparation};"
        f" container.SERVER_FILE = pathlib.Path({str(directory / 'server')!r});"
        f" sys.argv[0] = {name!r}; container.main()"
    )


@pytest.mark.parametrize("is_argument", [False, True])
def test_a_named_directory_is_served_with_a_warning_about_other_objects(tmp_path, is_argument):
    old = Old(tmp_path)
    old.put("videos/cat", b"meow")
    named = str(old.drives[0])
    bitnami = fill(tmp_path / "bitnami", CONTENTS["used"])
    command = entry_point("zs3", tmp_path, f"volumes.BITNAMI_VOLUME = {bitnami!r}")
    arguments, variables = ([named], {}) if is_argument else ([], {"MINIO_DATA_DIR": named})
    with started(*command, *arguments, "--port=0", "--workers=1", **variables) as server:
        s3 = client(server, ("admin", "minioadmin", "minioadmin"))
        assert s3.get_object(Bucket="videos", Key="cat")["Body"].read() == b"meow"
    assert server.log.count(f"using the directory {named}\n") == 1
    assert f"although {bitnami} has objects" in server.log


@pytest.mark.parametrize(
    ("content", "is_named", "served"),
    [("idle", False, "bitnami"), ("used", False, "data"), ("idle", True, "data")],
)
def test_zs3_server_finds_the_objects_but_keeps_serving_its_own(
    tmp_path, content, is_named, served
):
    data = fill(tmp_path / "data", CONTENTS[content])
    bitnami = fill(tmp_path / "bitnami", CONTENTS["used"])
    places = f"volumes.DEFAULT_VOLUME = {data!r}; volumes.BITNAMI_VOLUME = {bitnami!r}"
    command = [*entry_point("zs3", tmp_path, places), "server", *[data] * is_named]
    with started(*command, "--port=0", "--workers=1", "--bucket", "new", ZS3_DATA_DIR=data):
        pass
    assert [*tmp_path.glob("*/new")] == [tmp_path / served / "new"]


@pytest.mark.heavy
@pytest.mark.skipif(sys.platform != "linux", reason="the image runs on Linux")
def test_commands_find_the_servers_address_and_credentials(tmp_path):
    command = entry_point("zs3", tmp_path, "pass")
    variables = {"ZS3_HOST": "0.0.0.0", "MINIO_ACCESS_KEY": "ann", "MINIO_SECRET_KEY": "secret-key"}
    arguments = "server", "--address=127.0.0.2:0", "--workers=1", f"{tmp_path}/data"
    with started(*command, *arguments, **variables):
        assert wait_until((tmp_path / "server").read_text, 60)
        for words in (["status"], ["users", "list"]):
            subprocess.run([*command, *words], env=clean_environment(**variables), check=True)


@pytest.mark.parametrize(
    ("options", "variables"),
    [
        ([], {"MINIO_SECRET_KEY": "secret-key"}),
        (["--acl=admin:ann:secret-key"], {}),
        (["--acl", "admin:ann:secret-key"], {}),
    ],
)
def test_a_command_needs_both_of_minios_variables_only_without_acl(tmp_path, options, variables):
    command = [*entry_point("zs3", tmp_path, "pass"), "users", "list", *options]
    with zs3.start(acl="admin:ann:secret-key", extension="users") as server:
        port = server.url.rpartition(":")[2]
        environment = clean_environment(ZS3_PORT=port, MINIO_ACCESS_KEY="ann", **variables)
        assert "\nann " in subprocess.check_output(command, env=environment, text=True)
