"""tools/extensions/temporary_keys.py: permissions, expiration, and invalid requests."""

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen
from xml.etree import ElementTree

import boto3
import hypothesis
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from hypothesis import strategies as st

import zs3
from fuzz.messages import sts_call
from fuzz.rounds import Sender
from support.checksums import sha256_hex
from support.client import head_bytes
from support.servers import ACL, CHANGED, Server, program
from support.signatures import ADMIN, READER
from zs3_tools.program.arguments import read_arguments

ROLE = {"RoleArn": "arn:aws:iam::000000000000:role/any", "RoleSessionName": "test"}
BUCKET = "arn:aws:s3:::photos"
TABLE = [  # the kind of policy that table catalogs request
    {"Effect": "Allow", "Action": ["s3:GetObject", "s3:PutObject"], "Resource": f"{BUCKET}/t1/*"},
    {
        "Effect": "Allow",
        "Action": "s3:ListBucket",
        "Resource": BUCKET,
        "Condition": {"StringLike": {"s3:prefix": "t1/*"}},
    },
    {"Effect": "Allow", "Action": "kms:Decrypt", "Resource": "arn:aws:kms:us-east-1:1:key/k"},
]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A server whose clock is ahead by a file's mtime, so that tests can expire credentials."""
    folder = tmp_path_factory.mktemp("keys")
    (folder / "ahead").touch()
    os.utime(folder / "ahead", (0, 0))
    clock = CHANGED.format(f"""import time
now, path = time.time_ns, {str(folder / "ahead")!r}
time.time_ns = lambda: now() + zs3.os.stat(path).st_mtime_ns""")
    with Server(
        ACL,
        "--extension=temporary-keys,watch",
        "--bucket=photos,other",
        data=folder / "data",
        prelude=clock,
    ) as server:
        s3 = client(server, "s3")
        for key in ("t1/a", "t2/b"):
            s3.put_object(Bucket="photos", Key=key, Body=b"x")
        yield server


def client(server: Server, service: str, keys: dict[str, str] | None = None) -> Any:
    keys = keys or {"AccessKeyId": ADMIN[1], "SecretAccessKey": ADMIN[2]}
    return boto3.client(
        service,
        endpoint_url=f"http://127.0.0.1:{server.port}",
        region_name="eu-west-1",
        aws_access_key_id=keys["AccessKeyId"],
        aws_secret_access_key=keys["SecretAccessKey"],
        aws_session_token=keys.get("SessionToken"),
        config=Config(
            signature_version="v4" if service == "sts" else "s3v4",
            retries={"total_max_attempts": 1},
            parameter_validation=False,
        ),
    )


def assume(server: Server, *statements: dict[str, Any], **given: Any) -> dict[str, str]:
    policy = {"Policy": json.dumps({"Version": "2012-10-17", "Statement": statements})}
    answer = client(server, "sts").assume_role(**ROLE, **(policy if statements else {}), **given)
    return dict(answer["Credentials"])


def ask(url: str, fields: dict[str, str] | None = None) -> tuple[int, str]:
    """The status and text of the response to a GET or, with fields, to a presigned POST."""
    parts = [*(fields or {}).items(), ("file", "y")]
    form = (
        "".join(
            f'--b\r\ncontent-disposition: form-data; name="{name}"\r\n\r\n{text}\r\n'
            for name, text in parts
        )
        + "--b--\r\n"
    )
    headers = {"content-type": "multipart/form-data; boundary=b"}
    try:
        with urlopen(Request(url, form.encode(), headers) if fields else url) as answer:
            return answer.status, answer.read().decode()
    except HTTPError as error:
        return error.code, error.read().decode()


def refused(call: Any, **given: Any) -> str:
    with pytest.raises(ClientError) as caught:
        call(**given)
    return str(caught.value.response["Error"]["Code"])


def test_temporary_credentials_have_the_permissions_of_their_user(server: Server) -> None:
    for keys in (assume(server), client(server, "sts").get_session_token()["Credentials"]):
        s3 = client(server, "s3", keys)
        s3.create_bucket(Bucket="new")
        s3.delete_bucket(Bucket="new")
        assert s3.get_object(Bucket="photos", Key="t1/a")["Body"].read() == b"x"
    reader = {"AccessKeyId": READER[1], "SecretAccessKey": READER[2]}
    keys = client(server, "sts", reader).get_session_token()["Credentials"]
    s3 = client(server, "s3", keys)
    assert s3.get_object(Bucket="photos", Key="t1/a")["Body"].read() == b"x"
    assert refused(s3.put_object, Bucket="photos", Key="t1/a") == "AccessDenied"


def test_a_session_policy_narrows_the_permissions(server: Server) -> None:
    s3 = client(server, "s3", assume(server, *TABLE))
    s3.put_object(Bucket="photos", Key="t1/c", Body=b"c")
    assert s3.get_object(Bucket="photos", Key="t1/c")["Body"].read() == b"c"
    assert s3.list_objects_v2(Bucket="photos", Prefix="t1/")["KeyCount"] == 2
    for call, given in (
        (s3.get_object, {"Key": "t2/b"}),
        (s3.put_object, {"Key": "t2/b"}),
        (s3.list_objects_v2, {}),
        (s3.delete_object, {"Key": "t1/a"}),
        (s3.list_objects_v2, {"Prefix": "t2/"}),
        (s3.get_object, {"Key": "t2/missing"}),
        (s3.put_bucket_versioning, {"VersioningConfiguration": {"Status": "Enabled"}}),
        (s3.copy_object, {"Key": "t1/d", "CopySource": "photos/t2/b"}),
    ):
        assert refused(call, Bucket="photos", **given) == "AccessDenied", given
    assert refused(s3.list_buckets) == "AccessDenied"
    both = {"Objects": [{"Key": "t1/a"}, {"Key": "t2/b"}]}
    assert refused(s3.delete_objects, Bucket="photos", Delete=both) == "AccessDenied"


def test_a_deny_in_a_session_policy_overrides_an_allow(server: Server) -> None:
    everything = {"Effect": "Allow", "Action": "s3:*", "Resource": "*"}
    s3 = client(
        server,
        "s3",
        assume(
            server,
            everything,
            {"Effect": "Deny", "Action": "s3:GetObject", "Resource": f"{BUCKET}/t2/*"},
        ),
    )
    assert s3.list_buckets()["Buckets"]
    s3.get_object(Bucket="photos", Key="t1/a")
    assert refused(s3.get_object, Bucket="photos", Key="t2/b") == "AccessDenied"


def test_presigned_urls_and_posts_obey_the_session_policy(server: Server) -> None:
    s3 = client(server, "s3", assume(server, *TABLE))
    link = s3.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "t1/a"})
    assert ask(link) == (200, "x")
    link = s3.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "t2/b"})
    assert ask(link)[0] == 403
    for key, status in (("t1/form", 204), ("t2/form", 403)):
        form = s3.generate_presigned_post("photos", key)
        assert ask(**form)[0] == status


def test_a_role_can_assume_another_one(server: Server) -> None:
    for keys in (assume(server), client(server, "sts").get_session_token()["Credentials"]):
        sts = client(server, "sts", keys)
        found = sts.assume_role(**ROLE)["Credentials"]
        assert client(server, "s3", found).list_buckets()["Buckets"]
        assert refused(sts.assume_role, **ROLE, DurationSeconds=3601) == "ValidationError"
        assert refused(sts.get_session_token) == "AccessDenied"


def test_temporary_credentials_cannot_extend_their_own_expiration(server: Server) -> None:
    keys = assume(server, *TABLE, DurationSeconds=900)
    renewed = client(server, "sts", keys).assume_role(**ROLE)["Credentials"]
    assert renewed["Expiration"] == keys["Expiration"]


def test_chained_credentials_obey_all_session_policies_of_the_chain(server: Server) -> None:
    """So a job cannot widen its own permissions."""
    everything = {"Effect": "Allow", "Action": "s3:*", "Resource": "*"}
    reads = {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "*"}
    keys = assume(server, *TABLE)
    for statement in (None, everything, reads):
        policy = {"Policy": json.dumps({"Statement": [statement]})} if statement else {}
        keys = client(server, "sts", keys).assume_role(**ROLE, **policy)["Credentials"]
        s3 = client(server, "s3", keys)
        assert s3.get_object(Bucket="photos", Key="t1/a")["Body"].read() == b"x"
        assert refused(s3.get_object, Bucket="photos", Key="t2/b") == "AccessDenied"
    assert refused(s3.put_object, Bucket="photos", Key="t1/a") == "AccessDenied"
    large = json.dumps({"Statement": everything}).ljust(2048)
    keys = client(server, "sts", keys).assume_role(**ROLE, Policy=large)["Credentials"]
    assert client(server, "s3", keys).get_object(Bucket="photos", Key="t1/a")
    sts = client(server, "sts", keys)
    assert refused(sts.assume_role, **ROLE, Policy=large[:-1]) == "PackedPolicyTooLarge"


def test_responses_are_in_the_namespace_of_STS(server: Server) -> None:
    """Otherwise, Go clients such as restic get no credentials."""
    seen: list[bytes] = []
    sts = client(server, "sts")
    sts.meta.events.register(
        "before-parse", lambda response_dict, **_: seen.append(response_dict["body"])
    )
    sts.assume_role(**ROLE)
    assert refused(sts.assume_role, **ROLE, DurationSeconds=1) == "ValidationError"
    roots = [ElementTree.fromstring(body).tag for body in seen]
    namespace = "{https://sts.amazonaws.com/doc/2011-06-15/}"
    assert roots == [f"{namespace}AssumeRoleResponse", f"{namespace}ErrorResponse"]


def test_an_unsupported_sts_operation_is_NotImplemented(server: Server) -> None:
    """It is not signed, so the server cannot see in the scope that it is for STS."""
    sts = client(server, "sts")
    code = refused(sts.assume_role_with_web_identity, **ROLE, WebIdentityToken="x" * 20)
    assert code == "NotImplemented"


def test_a_listener_stops_when_its_credentials_expire(server: Server) -> None:
    keys, ahead = assume(server, DurationSeconds=900), server.data.parent / "ahead"
    s3 = client(server, "s3", keys)
    s3.meta.events.register("before-sign", lambda request, **_: request.params.update(events="*"))
    with urlopen(s3.generate_presigned_url("list_buckets"), timeout=10) as response:
        os.utime(ahead, (901, 901))
        assert len(response.read(5)) < 5  # it gets a space each second
    os.utime(ahead, (0, 0))


def test_temporary_credentials_are_ExpiredToken_after_their_duration(server: Server) -> None:
    keys, ahead = assume(server, DurationSeconds=900), server.data.parent / "ahead"
    s3 = client(server, "s3", keys)
    for seconds in (0, 890, 901):
        os.utime(ahead, (seconds, seconds))
        link = s3.generate_presigned_url("list_buckets", ExpiresIn=3600)
        status, text = ask(link)
        assert (status, "ExpiredToken" in text) == ((400, True) if seconds > 900 else (200, False))
    os.utime(ahead, (0, 0))


@pytest.mark.parametrize("wrong", ["SessionToken", "SecretAccessKey", "AccessKeyId"])
def test_mixed_credentials_and_altered_tokens_are_rejected(server: Server, wrong: str) -> None:
    """So a client cannot remove the policy from a token."""
    keys, other = assume(server, *TABLE), assume(server)
    s3 = client(server, "s3", keys | {wrong: other[wrong]})
    assert refused(s3.list_buckets) == "SignatureDoesNotMatch"
    text, _, proof = keys["SessionToken"].partition(".")
    for token in (f"{text[:-8]}{text[-4:]}.{proof}", f"{text}.", "x", f"{text}.{proof[:-1]}"):
        s3 = client(server, "s3", keys | {"SessionToken": token})
        assert refused(s3.list_buckets) == "InvalidToken"


def test_a_token_can_have_every_character_of_base64(server: Server) -> None:
    keys = assume(server, TABLE[0] | {"Action": "s3:DeleteObject", "Resource": f"{BUCKET}/???~~~"})
    assert {"-", "_"} <= set(keys["SessionToken"])
    client(server, "s3", keys).delete_object(Bucket="photos", Key="abc~~~")


def test_a_token_from_aws_is_rejected_without_a_warning_of_python(server: Server) -> None:
    s3 = client(server, "s3", assume(server) | {"SessionToken": "IQoJb3/+Z2luX2Vj"})
    assert refused(s3.list_buckets) == "InvalidToken"
    assert not [line for line in server.lines if "FutureWarning" in line]


@pytest.mark.parametrize(("code", "given"), [
    ("ValidationError", {"DurationSeconds": 899}), ("ValidationError", {"DurationSeconds": 43_201}),
    ("ValidationError", {"PolicyArns": [{"arn": "arn:aws:iam::aws:policy/ReadOnlyAccess"}]}),
    ("ValidationError", {"PolicyArns": [{"arn": ""}]}),
    ("ValidationError", {"Policy": "{" + " " * 2048}), ("MalformedPolicyDocument", {"Policy": "{"}),
    ("MalformedPolicyDocument", {"Policy": '{"Statement": []}'}),
    ("MalformedPolicyDocument", {"Policy": json.dumps({"Statement": {
        "Effect": "Deny", "Action": "s3:DeleteObjekt", "Resource": "*"}})}),
    ("MalformedPolicyDocument", {"Policy": json.dumps({"Statement": {
        "Effect": "Deny", "Action": "s3:DeleteObject", "Resource": BUCKET}})}),
    ("MalformedPolicyDocument", {"Policy": '{"Statement": {"Effect": "Allow", "Action": "s3:*"}}'}),
    ("MalformedPolicyDocument", {"Policy": json.dumps({"Statement": {
        **TABLE[0], "Condition": {"IpAddress": {"aws:VpcSourceIp": "10.0.0.0/8"}}}})}),
    ("MalformedPolicyDocument", {"Policy": json.dumps({"Statement": {
        "Effect": "Allow", "NotAction": "s3:Get*", "Action": "s3:*", "Resource": "*"}})}),
])  # fmt: skip
def test_assume_role_with_invalid_parameters_is_rejected(
    server: Server, code: str, given: dict[str, Any]
) -> None:
    assert refused(client(server, "sts").assume_role, **ROLE, **given) == code


def test_the_limits_of_durations_and_policies_are_accepted(server: Server) -> None:
    for seconds in (900, 43_200):
        assume(server, DurationSeconds=seconds)
    client(server, "sts").assume_role(**ROLE, PolicyArns=[])
    text = json.dumps({"Statement": TABLE[:1]})
    client(server, "sts").assume_role(**ROLE, Policy=text.ljust(2048))


def test_zs3_server_allows_the_365_days_of_minio(tmp_path: Path) -> None:
    with Server(ACL, "--workers=1", command="server", data=tmp_path / "data") as server:
        assume(server, DurationSeconds=365 * 86_400)
        too_long = {"DurationSeconds": 365 * 86_400 + 1}
        assert refused(assume, server=server, **too_long) == "ValidationError"
        chained = client(server, "sts", assume(server)).assume_role
        assert refused(chained, **ROLE, DurationSeconds=3601) == "ValidationError"
        session_token = client(server, "sts").get_session_token
        assert refused(session_token, DurationSeconds=129_601) == "ValidationError"


def test_the_log_says_why_a_request_was_rejected_without_its_secrets(server: Server) -> None:
    keys = assume(server)
    refused(client(server, "sts", keys).assume_role, **ROLE, DurationSeconds=7200)
    server.wait_for_line("400.*DurationSeconds must be 900 to 3600")
    for secret in (keys["SecretAccessKey"], keys["SessionToken"], ADMIN[2]):
        assert secret not in server.log


def test_get_session_token_requires_valid_permanent_credentials(server: Server) -> None:
    wrong = {"AccessKeyId": ADMIN[1], "SecretAccessKey": "wrong"}
    assert refused(client(server, "sts", wrong).get_session_token) == "SignatureDoesNotMatch"
    unknown = {"AccessKeyId": "unknown", "SecretAccessKey": "wrong"}
    assert refused(client(server, "sts", unknown).get_session_token) == "InvalidClientTokenId"
    assert refused(client(server, "sts", assume(server)).get_session_token) == "AccessDenied"
    assert refused(client(server, "sts").get_access_key_info, AccessKeyId="x" * 16) == (
        "NotImplemented"
    )


def test_an_sts_request_older_than_15_minutes_is_RequestTimeTooSkewed(server: Server) -> None:
    ahead = server.data.parent / "ahead"
    os.utime(ahead, (880, 880))
    client(server, "sts").get_session_token()
    os.utime(ahead, (920, 920))
    assert refused(client(server, "sts").get_session_token) == "RequestTimeTooSkewed"
    os.utime(ahead, (0, 0))


def test_get_caller_identity_returns_the_user_or_the_assumed_role(server: Server) -> None:
    role = client(server, "sts", assume(server)).get_caller_identity()
    assert role["Arn"] == "arn:aws:sts::000000000000:assumed-role/any/test"
    assert role["UserId"].startswith("AROA") and role["UserId"].endswith(":test")
    for keys in (None, client(server, "sts").get_session_token()["Credentials"]):
        found = client(server, "sts", keys).get_caller_identity()
        assert found["Arn"] == f"arn:aws:iam::{found['Account']}:user/{ADMIN[1]}"


@pytest.mark.slow
def test_advance_expires_temporary_credentials() -> None:
    subprocess.run(
        program("""if True:
        import boto3, os, pytest, zs3
        with zs3.start(extension="temporary-keys") as server:
            os.environ.update(server.environment)
            server.advance(days=1)
            sts = boto3.client("sts", endpoint_url=server.url)
            key = sts.get_session_token(DurationSeconds=86400)["Credentials"]
            s3 = server.client(aws_access_key_id=key["AccessKeyId"], aws_session_token=key[
                "SessionToken"], aws_secret_access_key=key["SecretAccessKey"])
            s3.list_buckets()
            server.advance(days=1)
            with pytest.raises(s3.exceptions.ClientError, match="ExpiredToken"):
                s3.list_buckets()
        """),
        check=True,
        timeout=100,
    )


def test_made_up_credentials_can_assume_a_role_whose_policy_takes_effect() -> None:
    with zs3.start(any_credentials=True, extension="temporary-keys", bucket="photos") as server:
        where = {"endpoint_url": server.url, "region_name": "us-east-1"}
        sts = boto3.client("sts", aws_access_key_id="made", aws_secret_access_key="up", **where)
        keys = sts.assume_role(**ROLE, Policy=json.dumps({"Statement": TABLE}))["Credentials"]
        s3 = server.client(
            aws_access_key_id=keys["AccessKeyId"],
            aws_secret_access_key=keys["SecretAccessKey"],
            aws_session_token=keys["SessionToken"],
        )
        s3.put_object(Bucket="photos", Key="t1/a", Body=b"")
        assert refused(s3.put_object, Bucket="photos", Key="t2/a", Body=b"") == "AccessDenied"


@pytest.fixture(scope="module")
def extension() -> dict[str, Any]:
    """The extension's globals. No client can put every separator into every field of a token."""
    [names] = read_arguments(["--extension=temporary-keys"]).api.modules.values()
    return names


TEXTS = st.lists(st.sampled_from([*"a1é.% \n\0", "%0A", "\n9999999999\n"]), max_size=3).map("".join)


@hypothesis.settings(max_examples=150, deadline=None, database=None, derandomize=True)
@hypothesis.given(access=TEXTS, policies=st.lists(TEXTS, max_size=2), arn=TEXTS)
def test_a_token_describes_only_the_session_that_it_was_made_for(extension, access, policies, arn):
    """If decoding returns the fields that were encoded, no two sessions share a signed text."""
    parent = zs3.Credential("reader", access, "secret")
    request = zs3.Request("GET", "/", "", {}, zs3.Settings({access: parent}, zs3.API))
    try:
        token = extension["new_token"](parent, 2**40, policies, arn)
    except zs3.S3Error:
        assert "\n" in access or "" in policies or "\0" in "".join(policies)
        return
    found = extension["find_session"](request, "ASIA1", token)
    assert (found.parent, found.until, found.policies, found.arn) == (parent, 2**40, policies, arn)
    assert " " not in token  # a space joins it with the access key, to derive the secret key
    for other in (f"1 {token}", f"{token}.", token.replace(".", "=."), token.replace(".", "\n.")):
        with pytest.raises(zs3.S3Error, match="InvalidToken"):
            extension["find_session"](request, "ASIA", other)


def test_a_signature_for_s3_obtains_no_credentials(server: Server) -> None:
    """An application may sign a POST whose body, and whose final header, come from its client."""
    body = b"Action=AssumeRole"
    with contextlib.closing(server.client()) as s3:
        headers = s3.signed_head("POST", "/photos/a", "uploadId=1", {}, sha256_hex(body))
        proof = headers["authorization"].replace(" ", " /sts/aws4_request,", 1)
        headers |= {"authorization": proof, "content-length": str(len(body))}
        answer = s3.exchange("POST", head_bytes("POST", "/photos/a?uploadId=1", headers) + body)
    assert answer.text("Error/Code") == "AuthorizationHeaderMalformed"


def test_an_sts_request_that_signs_a_header_twice_is_AccessDenied(server: Server) -> None:
    call = sts_call({"Action": "AssumeRole"}, ADMIN)
    call.headers["authorization"] = call.headers["authorization"].replace("host;", "host;host;")
    with contextlib.closing(Sender(server.port)) as sender:
        assert sender.send(call.to_message()).text("Error/Code") == "AccessDenied"


def test_a_signature_for_sts_covers_the_body(server: Server) -> None:
    call = sts_call({"Action": "GetCallerIdentity"}, ADMIN)
    call.body = b"Action=AssumeRole"
    with contextlib.closing(Sender(server.port)) as sender:
        assert sender.send(call.to_message()).text("Error/Code") == "SignatureDoesNotMatch"


def test_a_session_that_may_delete_objects_cannot_destroy_versions(server: Server) -> None:
    root = client(server, "s3")
    root.create_bucket(Bucket="kept")
    root.put_bucket_versioning(Bucket="kept", VersioningConfiguration={"Status": "Enabled"})
    version = root.put_object(Bucket="kept", Key="k", Body=b"x")["VersionId"]
    actions = ["s3:GetObject", "s3:DeleteObject"]
    keys = assume(server, {"Effect": "Allow", "Action": actions, "Resource": "arn:aws:s3:::kept/*"})
    s3 = client(server, "s3", keys)
    for call in s3.get_object, s3.delete_object:
        assert refused(call, Bucket="kept", Key="k", VersionId=version) == "AccessDenied"
