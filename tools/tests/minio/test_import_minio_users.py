"""The --acl option that zs3 import-minio suggests gives no user more than MinIO did."""

import contextlib
import http.client
import json
import random
import re
import shlex
import zipfile

import pytest

import zs3
from ports import reserve_port
from support.client import Client, tagging
from support.minio_policies import policy_of
from support.minio_volumes import Old
from support.real_minio import SECRET, needs_minio, running_minio
from support.servers import Server
from tools.tests.minio.minio_accounts import OldAccounts
from zs3_tools.commands import import_minio
from zs3_tools.program.arguments import read_arguments

BUCKETS = ("logs", "photos", "photos-old")
READ = ["s3:Get*", "s3:List*"]
PHOTOS = ["photos", "photos/*"]
CONDITION = {"IpAddress": {"aws:SourceIp": ["192.0.2.0/24"]}}


def allow(actions, resources, **more):
    arns = [f"arn:aws:s3:::{name}" for name in resources]
    return {"Effect": "Allow", "Action": actions, "Resource": arns, **more}


def deny(actions, resources, **more):
    return allow(actions, resources, **more) | {"Effect": "Deny"}


def suggested_roles(output):
    """Return the role of each access key in the suggested option, as the server reads it."""
    assert SECRET not in output
    found = re.search("To add them: (.*)", output)
    [option] = shlex.split(found[1]) if found else [""]
    credentials = zs3.parse_acl(re.sub(":(?=,|$)", ":secret", option.removeprefix("--acl=")))
    return {name: each.role for name, each in credentials.items() if name != "ROOT"}


class Accounts(OldAccounts):
    """A volume with users in MinIO's format."""

    def __init__(self, tmp_path, capsys, form="1.3"):
        super().__init__(Old(tmp_path, form))
        self.data = tmp_path / "data"
        self.capsys = capsys
        self.output = ""
        for bucket in BUCKETS:
            self.old.put(f"{bucket}/k", b"data")

    def roles(self):
        assert self.old.copy(self.data) == 0
        self.output = self.capsys.readouterr().out
        return suggested_roles(self.output)


@pytest.fixture
def accounts(tmp_path, capsys):
    return Accounts(tmp_path, capsys)


def test_the_suggested_option_is_rejected_until_it_has_secret_keys(accounts):
    accounts.user("web", "readwrite")
    accounts.roles()
    [option] = shlex.split(re.search("To add them: (.*)", accounts.output)[1])
    for text in option, option.replace("ROOT:", "root:own-secret"):
        with pytest.raises(ValueError, match="--acl"):
            read_arguments([text])


@pytest.mark.parametrize("form", ["fs", "1.3"])
def test_built_in_policies(tmp_path, capsys, form):
    accounts = Accounts(tmp_path, capsys, form)
    for name in ("consoleAdmin", "readwrite", "readonly", "writeonly", "diagnostics"):
        accounts.user(name, name)
    accounts.user("nobody")
    assert accounts.roles() == {
        "consoleAdmin": "admin",
        "readwrite": "writer",
        **dict.fromkeys(["readonly", "writeonly", "diagnostics", "nobody"], "anyone"),
    }
    assert "readwrite: the role writer does not cover `Allow s3:* on *`" in accounts.output
    assert "reader:readonly: comes closer, but also allows ListBucket" in accounts.output
    assert "writeonly: no role fits `Allow s3:PutObject on *`\n" in accounts.output
    assert "access key consoleAdmin" not in accounts.output


@pytest.mark.parametrize(
    ("statements", "role", "is_complete"),
    [
        ([allow(READ, ["*"])], "reader", True),
        ([allow(READ, PHOTOS)], "reader@photos", True),
        ([allow(READ, ["photos*"])], "reader@photos+photos-old", False),
        ([allow(["s3:*"], ["photos/*", "future/*"])], "admin@future+photos", True),
        ([allow(["s3:*"], ["photos"])], "anyone", False),
        ([allow(["s3:*"], ["photos", "photos/a/*"])], "anyone", False),
        ([allow(["s3:*"], ["photos/${aws:username}*"])], "anyone", False),
        ([allow(["s3:*"], PHOTOS, Condition=CONDITION)], "anyone", False),
        ([allow(None, PHOTOS, NotAction=["s3:Delete*"])], "reader@photos", False),
        ([allow(READ, ["*"]), allow(["s3:*"], PHOTOS)], "reader", False),
        ([allow(["s3:*"], PHOTOS), deny(["s3:DeleteBucket"], PHOTOS)], "writer@photos", False),
        ([allow(["s3:*"], ["*"]), deny(["s3:DeleteObject"], ["logs/a/*"])], "reader", False),
        (
            [allow(READ, ["*"]), deny(READ, ["photos*/a"], Condition=CONDITION)],
            "reader@logs",
            False,
        ),
        ([allow(READ, PHOTOS), deny(["s3:GetObjectVersion"], PHOTOS)], "anyone", False),
        ([allow(READ, PHOTOS), deny(["s3:ListenBucketNotification"], PHOTOS)], "anyone", False),
        ([allow(READ, PHOTOS), deny(["s3:ListAllMyBuckets"], ["*"])], "anyone", False),
    ],
)
def test_a_policy_becomes_the_role_that_it_covers(accounts, statements, role, is_complete):
    accounts.policy("mine", *statements)
    accounts.user("app", "mine")
    assert accounts.roles() == {"app": role}
    assert ("access key app: " not in accounts.output) == is_complete


def test_a_role_that_would_allow_a_little_more_is_only_offered(accounts):
    actions = ["s3:GetObject", "s3:ListBucket", "s3:PutObject", "s3:DeleteObject"]
    accounts.policy("mine", allow(actions, PHOTOS))
    accounts.user("app", "mine")
    assert accounts.roles() == {"app": "anyone"}
    assert "writer@photos:app: comes closer, but also allows PutObjectAcl" in accounts.output


def test_a_stored_policy_replaces_the_built_in_policy_of_that_name(accounts):
    accounts.policy("readwrite", allow(READ, PHOTOS))
    accounts.user("app", "readwrite")
    assert accounts.roles() == {"app": "reader@photos"}


def test_the_policies_of_groups_count(accounts):
    accounts.policy("photos", allow(READ, PHOTOS))
    accounts.policy("logs", allow(READ, ["logs/*"]))
    accounts.policy("keep", deny(["s3:DeleteObject"], ["*"]))
    accounts.user("ann", "photos")
    accounts.user("bob", "readwrite")
    accounts.group("team", "logs,keep", "ann", "bob")
    assert accounts.roles() == {"ann": "reader@logs+photos", "bob": "reader"}


def test_a_service_account_gets_what_both_its_parent_and_its_own_policy_allow(accounts):
    accounts.policy("photos", allow(["s3:*"], PHOTOS))
    accounts.user("app", "photos")
    accounts.service_account("same", "app")
    accounts.service_account("less", "app", allow(READ, ["*"]))
    assert accounts.roles() == {
        "app": "admin@photos",
        "same": "admin@photos",
        "less": "reader@photos",
    }


@pytest.mark.filterwarnings("error")
def test_a_service_accounts_policy_can_have_every_character_of_base64(accounts):
    accounts.user("app", "readwrite")
    accounts.service_account("less", "app", allow(READ, PHOTOS) | {"Sid": "??????>>>>>>"})
    assert accounts.roles()["less"] == "reader@photos"


def test_a_service_accounts_token_can_have_every_character_of_base64(accounts):
    name = "???~~~"  # gives the token a _ and a -
    accounts.user("app", "readwrite")
    accounts.service_account(name, "app", allow(READ, PHOTOS))
    assert accounts.roles()[name] == "reader@photos"


def test_an_account_is_left_out_with_the_reason_if_its_permissions_are_not_certain(accounts):
    accounts.user("app", "readwrite")
    accounts.user("former", "readwrite", status="off")
    accounts.user("member", "readwrite")
    accounts.group("closed", "readonly", "member", status="disabled")
    accounts.service_account("of-member", "member")
    accounts.user("unknown", "readwrite,deleted")
    accounts.user("a,admin:b", "readwrite")
    accounts.put("users/encrypted/identity.json", b"\x80" + SECRET.encode())
    accounts.put("users/odd/identity.json", {"credentials": [SECRET]})
    accounts.service_account("orphan", "former")
    accounts.service_account("off", "app", status="off")
    accounts.service_account("brief", "app", expiration="2133-01-01T00:00:00Z")
    accounts.service_account("foreign", "root", allow(READ, PHOTOS))
    assert accounts.roles() == {"app": "writer"}
    reasons = dict(re.findall("access key (.*): left out, because (.*)", accounts.output))
    for name, reason in {
        "former": "former is disabled",
        "member": "member of the disabled group closed",
        "of-member": "member of the disabled group closed",
        "unknown": "its policy deleted is not in the volume",
        "a,admin:b": "cannot contain a colon",
        "encrypted": "encrypted or corrupted",
        "odd": "unknown format",
        "orphan": "former is disabled",
        "off": "off is disabled",
        "brief": "expires on 2133-01-01",
        "foreign": "If root is the root user, add reader@photos:foreign:",
    }.items():
        assert reason in reasons[name]


def test_an_unreadable_group_could_hold_a_deny_for_anybody(accounts):
    accounts.user("app", "readwrite")
    accounts.put("groups/team/members.json", b"\x80")
    assert accounts.roles() == {}


def test_the_option_is_quoted_for_the_shell(accounts):
    accounts.user("$(reboot)'", "readwrite")
    assert accounts.roles() == {"$(reboot)'": "writer"}


# --- Generated policies, with a real MinIO as the judge ---

ACTIONS = [
    ["s3:*"], ["s3:*"], READ, READ, ["s3:GetObject"], ["s3:ListBucket", "s3:PutObject"],
    ["s3:Delete*"], ["s3:DeleteObject"], ["s3:PutBucketTagging"], ["s3:GetObjectTagging"],
]  # fmt: skip
RESOURCES = [["*"], ["*"], PHOTOS, ["photos/*"], ["photos*"], ["photos"], ["logs/a*"], ["l?gs/*"]]
# A method, a path in a bucket, a query and a body. None of them changes what the others find.
PROBES = [
    ("GET", "", "list-type=2", b""),
    ("GET", "", "versions=", b""),
    ("GET", "", "policy=", b""),
    ("PUT", "", "tagging=", tagging([("a", "b")])),
    ("DELETE", "", "", b""),
    *(
        probe
        for key in ("/a", "/k")
        for probe in [
            ("GET", key, "", b""),
            ("GET", key, "tagging=", b""),
            ("PUT", key, "", b"data"),
            ("DELETE", f"{key}-missing", "", b""),
        ]
    ),
]


def random_statements(rng):
    statements = [allow(rng.choice(ACTIONS[:5]), rng.choice(RESOURCES))]
    for _ in range(rng.randrange(3)):
        more = {"Condition": CONDITION} if rng.random() < 0.2 else {}
        kind = rng.choice([allow, deny])
        statements.append(kind(rng.choice(ACTIONS), rng.choice(RESOURCES), **more))
    return statements


def write_iam_archive(path, rng):
    """Write users, groups and service accounts for `mc admin cluster iam import`."""
    policies = {f"policy{number}": policy_of(random_statements(rng)) for number in range(40)}
    names = [*policies, "readonly", "readwrite", "writeonly", "consoleAdmin"]
    users = {f"user-{name}": {"policy": name} for name in names}
    groups = {f"group{number}": rng.sample([*users], 4) for number in range(6)}

    groups["closed"] = ["user-second-admin"]
    users["user-second-admin"] = {"policy": "consoleAdmin"}

    def status(enabled="enabled", disabled="disabled"):
        return enabled if rng.random() < 0.85 else disabled

    files = {
        "policies": policies,
        "users": {name: {"secretKey": SECRET, "status": status()} for name in users},
        "user_mappings": users,
        "groups": {name: {"status": "enabled", "members": each} for name, each in groups.items()},
        "group_mappings": {name: {"policy": rng.choice(names)} for name in groups},
        "svcaccts": {
            f"account{number}": {
                "accessKey": f"account{number}",
                "secretKey": SECRET,
                "parent": rng.choice([*users]),
                "status": status("on", "off"),
                "sessionPolicy": rng.choice([None, policy_of(random_statements(rng))]),
            }
            for number in range(20)
        },
    }
    files["users"]["user-second-admin"]["status"] = "enabled"
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in files.items():
            archive.writestr(f"iam-assets/{name}.json", json.dumps(content))
    return [*users, *files["svcaccts"]]


def send(port, user, method, path, query="", body=b""):
    """Return the status of a request. MinIO's repeated headers need a lenient client."""
    client = Client([port], credential=("", user, SECRET))
    headers = client.signed_head(method, path, query)
    with contextlib.closing(http.client.HTTPConnection(client.host)) as connection:
        connection.request(method, f"{path}?{query}", body, headers)
        return connection.getresponse().status


def permitted(port, users):
    return {
        (user, method, bucket + path, query)
        for user in users
        for bucket in BUCKETS
        for method, path, query, body in PROBES
        if send(port, user, method, f"/{bucket}{path}", query, body) != 403
    }


@pytest.mark.heavy
@needs_minio
@pytest.mark.timeout(600)
def test_zs3_permits_no_request_that_minio_denied(tmp_path, folder, capsys):
    users = write_iam_archive(tmp_path / "iam.zip", random.Random(0))
    port = reserve_port()
    with running_minio(tmp_path / "volume", port) as old:
        old.mc("admin", "cluster", "iam", "import", "old", tmp_path / "iam.zip")
        old.mc("admin", "group", "disable", "old", "closed")
        for bucket in BUCKETS:
            for path in ("", "/a", "/k"):
                assert send(port, "root", "PUT", f"/{bucket}{path}") == 200
        by_name = allow(["s3:PutObject"], ["logs/*"], Principal={"AWS": ["user-readonly"]})
        policy = json.dumps(policy_of([by_name])).encode()
        assert send(port, "root", "PUT", "/logs", "policy=", policy) == 204
        before = permitted(port, users)

    assert import_minio.main([str(tmp_path / "volume"), str(folder)]) == 0
    roles = suggested_roles(capsys.readouterr().out)
    acl = ",".join(f"{role}:{name}:{SECRET}" for name, role in roles.items())
    with Server(f"--acl={acl}", "--workers=1", data=folder) as server:
        after = permitted(server.port, users)

    assert after - before == set()
    assert len(after) > len(before) / 2
    assert {"admin", "writer", "reader", "anyone"} < {*roles.values()}  # and some with buckets
    assert "user-second-admin" not in {user for user, *_ in before}  # its group is disabled
    assert ("user-readonly", "PUT", "logs/k", "") not in before  # MinIO ignored the bucket policy
