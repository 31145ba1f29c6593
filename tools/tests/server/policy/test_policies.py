"""The policy engine: AWS's example policies, and random policies against an independent model."""

import ipaddress
import json
import random
import re
from pathlib import Path

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

import zs3
from support.checksums import md5_base64
from support.client import Client
from support.forms import post_form
from support.signatures import ADMIN, presign_v2

ANN = ("anyone", "ann", "secret-of-ann")
BOB = ("anyone", "bob", "secret-of-bob")
WRITER = ("writer", "wes", "secret-of-wes")
ARN = "arn:aws:s3:::home"


@pytest.fixture(scope="module")
def server():
    acl = [":".join(each) for each in (ADMIN, ANN, BOB, WRITER)]
    proxies = ["127.0.0.1", "172.16.0.0/12"]
    with zs3.start(acl=acl, bucket="home", extension="temporary-keys", trusted_proxy=proxies) as s:
        yield s


def port_of(server):
    return int(server.url.rpartition(":")[2])


@pytest.fixture
def users(server):
    """Clients of the bucket `home`, by access key."""
    server.reset()
    clients = {each[1]: Client([port_of(server)], "home", each) for each in (ANN, BOB, WRITER)}
    clients["admin"] = Client([port_of(server)], "home", ADMIN)
    clients["admin"].put("k", b"x").ok()
    yield clients
    for client in clients.values():
        client.close()


def document(*statements, version="2012-10-17"):
    return json.dumps({"Version": version, "Statement": statements})


def put_policy(users, *statements):
    users["admin"].on_bucket("PUT", "policy", document(*statements).encode()).ok()


def statement(effect, action, resource=(ARN, f"{ARN}/*"), principal="*", **condition):
    made = {"Effect": effect, "Principal": principal, "Action": action, "Resource": resource}
    return made | ({"Condition": condition} if condition else {})


def temporary(server, parent, policy):
    """Return a client with temporary credentials, and the header that it must send."""
    sts = boto3.client(
        "sts",
        endpoint_url=server.url,
        region_name="us-east-1",
        aws_access_key_id=parent[1],
        aws_secret_access_key=parent[2],
        config=Config(proxies={}),
    )
    role = {"RoleArn": "arn:aws:iam::000000000000:role/any", "RoleSessionName": "test"}
    keys = sts.assume_role(**role, **({"Policy": policy} if policy else {}))["Credentials"]
    sts.close()
    client = Client([port_of(server)], "home", ("", keys["AccessKeyId"], keys["SecretAccessKey"]))
    return client, {"x-amz-security-token": keys["SessionToken"]}


# --- The examples of the S3 User Guide ---


@pytest.mark.parametrize(
    ("forwarded", "status"),
    [
        ("192.0.2.7", 200),
        ("192.0.3.7", 403),
        ("", 403),  # the proxy's own request
        ("192.0.2.7, 172.17.0.2", 200),  # through two trusted proxies
        ("192.0.2.7, 203.0.113.9", 403),  # the client forged the first entry
        ("nonsense, 192.0.2.7", 200),
        ("192.0.2.7, nonsense", 403),
        ("192.0.2.7:4711", 200),
        ("::ffff:192.0.2.7", 200),
        ("[2001:db8:1234:5678::1]:4711", 200),
        ("2001:db8:1234:5679::1", 403),
    ],
)
def test_a_policy_can_restrict_access_to_ip_ranges(users, forwarded, status):
    ranges = {"aws:SourceIp": ["192.0.2.0/24", "2001:DB8:1234:5678::/64"]}
    put_policy(users, statement("Deny", "s3:*", NotIpAddress=ranges))
    assert users["wes"].get("k", x_forwarded_for=forwarded).status == status


def test_a_form_field_cannot_forge_the_address(users):
    put_policy(users, statement("Allow", "s3:*", IpAddress={"aws:SourceIp": "192.0.2.0/24"}))
    assert post_form(users["ann"], {"key": "a", "x-forwarded-for": "192.0.2.7"}).status == 403
    assert post_form(users["ann"], {"key": "a"}, **{"x-forwarded-for": "192.0.2.7"}).status == 204


@pytest.mark.parametrize(
    ("source", "is_public"), [("192.0.2.0/24", "false"), ("0.0.0.0/1", "true")]
)
def test_a_policy_for_a_small_network_is_not_public(users, source, is_public):
    put_policy(users, statement("Allow", "s3:GetObject", IpAddress={"aws:SourceIp": source}))
    assert users["admin"].on_bucket("GET", "policyStatus").text("IsPublic") == is_public


@pytest.mark.parametrize(
    ("user", "is_public"), [("ann", "false"), ("a*", "true"), (["ann", "anonymous"], "true")]
)
def test_a_policy_for_a_fixed_user_id_is_not_public(users, user, is_public):
    put_policy(users, statement("Allow", "s3:GetObject", StringLike={"aws:userid": user}))
    assert users["admin"].on_bucket("GET", "policyStatus").text("IsPublic") == is_public


def test_only_an_unrestricted_admin_is_exempt_from_a_deny_on_the_policy():
    limited = ("admin@home", "lim", "secret-of-lim")
    acl = [":".join(each) for each in (ADMIN, WRITER, limited)]
    with zs3.start(acl=acl, bucket="home", extension="temporary-keys") as server:
        admin = server.client()
        keys = {"aws_access_key_id": ADMIN[1], "aws_secret_access_key": ADMIN[2]}
        sts = boto3.client("sts", endpoint_url=server.url, region_name="us-east-1", **keys)
        session = sts.get_session_token()["Credentials"]
        sts.close()
        others = [(session["AccessKeyId"], session["SecretAccessKey"], session["SessionToken"])]
        others += [(access, secret, None) for _, access, secret in (WRITER, limited)]
        deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": ARN}
        admin.put_bucket_policy(Bucket="home", Policy=json.dumps({"Statement": [deny]}))
        for access, secret, token in others:
            client = server.client(
                aws_access_key_id=access, aws_secret_access_key=secret, aws_session_token=token
            )
            for call in (client.get_bucket_policy, client.delete_bucket_policy):
                with pytest.raises(ClientError, match="AccessDenied"):
                    call(Bucket="home")
        admin.delete_bucket_policy(Bucket="home")


def test_the_username_variable_confines_each_user_to_a_home_prefix(users):
    top = {"s3:prefix": ["", "home/", "home/${aws:username}"], "s3:delimiter": ["/"]}
    put_policy(
        users,
        statement("Allow", "s3:ListBucket", ARN, {"AWS": ["ann", "bob"]}, StringEquals=top),
        statement(
            "Allow", "s3:ListBucket", ARN, StringLike={"s3:prefix": "home/${aws:username}/*"}
        ),
        statement("Allow", "s3:*", ARN + "/home/${aws:username}/*"),
    )
    ann = users["ann"]

    def listing(**query):
        return ann.on_bucket("GET", query).status

    ann.put("home/ann/diary", b"x").ok()
    assert listing(prefix="home/ann/") == listing(delimiter="/") == 200
    assert listing(prefix="home/bob/") == listing() == 403
    assert ann.put("home/bob/diary").status == users["bob"].get("home/ann/diary").status == 403
    for key in ("home//diary", "home/%24%7Baws:username%7D/diary"):  # anonymous has no name
        assert ann.unsigned("PUT", f"/home/{key}").status == 403


def test_a_variable_needs_the_current_policy_version(users):
    policy = document(statement("Deny", "s3:*", ARN + "/${aws:username}/*"), version="2008-10-17")
    answer = users["admin"].on_bucket("PUT", "policy", policy.encode())
    assert answer.error == "MalformedPolicy" and "2012-10-17" in answer.text("Message")


def test_policy_variables_support_escapes_and_default_values(users):
    resources = [ARN + "/a${*}${?}${$}", ARN + "/${aws:username, 'guest'}/*"]
    put_policy(users, statement("Allow", "s3:PutObject", resources))
    ann = users["ann"]
    assert [ann.put(key).status for key in ("a*?$", "abc$", "guest/k")] == [200, 403, 403]
    assert ann.unsigned("PUT", "/home/guest/k").status == 200


def test_a_policy_can_require_conditional_writes(users):
    ann = {"AWS": "arn:aws:iam::111122223333:user/ann"}
    objects = f"{ARN}/*"
    put_policy(
        users,
        statement("Allow", "s3:PutObject", objects, ann, Null={"s3:if-none-match": "false"}),
        statement(
            "Allow", "s3:PutObject", objects, ann, Bool={"s3:ObjectCreationOperation": False}
        ),
    )
    s3 = users["ann"]
    assert s3.put("new").status == 403
    assert s3.put("new", if_none_match="*").status == 200
    assert s3.put("new", if_none_match="*").status == 412
    upload = s3.create_upload("large")
    parts = [(1, s3.put_part("large", upload, 1, b"x").ok().etag)]
    assert s3.complete("large", upload, parts).status == 403
    assert s3.complete("large", upload, parts, if_none_match="*").status == 200


@pytest.mark.slow
def test_a_policy_can_limit_the_age_of_a_presigned_url(server, users):
    put_policy(users, statement("Deny", "s3:*", NumericGreaterThan={"s3:signatureAge": 600_000}))
    s3 = server.client(config=Config(signature_version="s3v4"))
    url = s3.generate_presigned_url("get_object", {"Bucket": "home", "Key": "k"})
    admin = users["admin"]
    target = url.removeprefix(server.url)
    assert admin.unsigned("GET", presign_v2("GET", "/home/k")).status == 403  # it has no date
    server.advance(seconds=590)
    assert admin.unsigned("GET", target).status == 200
    server.advance(seconds=20)
    assert admin.unsigned("GET", target).status == 403
    assert admin.get("k").status == 200


def test_assuming_a_role_does_not_change_the_principal(server, users):
    ann = {"aws:PrincipalArn": "arn:aws:iam::111122223333:user/a*"}
    put_policy(users, statement("Allow", "s3:GetObject", ArnLike=ann))
    for parent, status in ((ANN, 200), (BOB, 403)):
        client, token = temporary(server, parent, "")
        assert client.get("k", **token).status == users[parent[1]].get("k").status == status
        client.close()


def test_a_session_policy_needs_the_version_actions_for_the_version_null(server, users):
    allow = {"Effect": "Allow", "Action": ["s3:GetObject", "s3:DeleteObject"], "Resource": "*"}
    client, token = temporary(server, ADMIN, document(allow))
    null = {"versionId": "null"}
    assert client.on_key("GET", "k", null, headers=token).status == 200  # it is just the object
    state = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    users["admin"].on_bucket("PUT", "versioning", state).ok()
    for method in ("GET", "DELETE"):
        assert client.on_key(method, "k", null, headers=token).status == 403
    client.close()


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le"])
def test_a_policy_that_is_not_utf_8_is_rejected(users, encoding):
    text = document(statement("Deny", "s3:*", f"{ARN}/X/*")).replace("X", "Büro")
    answer = users["admin"].on_bucket("PUT", "policy", text.encode(encoding))
    assert answer.error == "MalformedPolicy" and "UTF-8" in answer.text("Message")


@pytest.mark.parametrize(
    ("resource", "is_valid"),
    [
        ("arn:*:s3:::home/*", True),
        ("arn:aws:s3:*:*:home/k", True),
        ("arn:aws:*", True),
        ("home/*", True),
        ("arn:aws:s3::home/*", False),
        ("arn:aws:s3:us-east-1:1:home/*", False),
        ("s3://home/*", False),
    ],
)
def test_the_deny_of_a_session_policy_takes_effect_or_is_rejected(
    server, users, resource, is_valid
):
    allow = {"Effect": "Allow", "Action": "s3:*", "Resource": "*"}
    policy = document(allow, {"Effect": "Deny", "Action": "s3:GetObject", "Resource": resource})
    if not is_valid:
        with pytest.raises(ClientError, match="MalformedPolicyDocument"):
            temporary(server, ADMIN, policy)
        return
    client, token = temporary(server, ADMIN, policy)
    assert (client.get("k", **token).status, client.put("k", **token).status) == (403, 200)
    client.close()


@pytest.mark.parametrize(
    "useless",
    [
        statement("Allow", "s3:*", principal={"AWS": "arn:aws:iam::000000000000:user/*"}),
        statement("Allow", "s3:*", IpAddress={}),
        statement("Deny", "s3:*", Bool={"aws:SourceIp": "true"}),
        statement("Deny", "s3:*", StringEquals={"aws:SecureTransport": "False"}),
        statement("Allow", "s3:*", DateGreaterThan={"aws:CurrentTime": "20990101"}),
    ],
)
def test_a_statement_that_cannot_work_as_written_is_MalformedPolicy(users, useless):
    answer = users["admin"].on_bucket("PUT", "policy", document(useless).encode())
    assert answer.error == "MalformedPolicy"


@pytest.mark.parametrize(
    ("date", "status"), [("2099", 403), ("2099-01", 403), ("2020-01-01", 200), (1577836800, 200)]
)
def test_date_conditions_accept_each_date_format(users, date, status):
    put_policy(users, statement("Allow", "s3:*", DateGreaterThan={"aws:CurrentTime": date}))
    assert users["ann"].get("k").status == status


def test_a_stray_copy_source_header_does_not_bypass_a_tag_condition(users):
    deny = statement("Deny", "s3:PutObject", StringEquals={"s3:RequestObjectTag/public": "yes"})
    put_policy(users, statement("Allow", "s3:*"), deny)
    tagged = {"x-amz-tagging": "public=yes", "x-amz-copy-source": "home/k"}
    assert post_form(users["ann"], {"key": "a", **tagged}).status == 403
    assert users["ann"].on_key("POST", "a", "uploads", headers=tagged).status == 403


def test_the_condition_of_a_copy_is_not_checked_against_its_source(users):
    admin = users["admin"]
    admin.put("source", x_amz_tagging="lock=1").ok()
    locked = {"s3:ExistingObjectTag/lock": "1"}
    put_policy(users, statement("Deny", "s3:GetObject", f"{ARN}/k", StringEquals=locked))
    admin.copy("source", "k", if_match=admin.head("k").etag).ok()


@pytest.mark.parametrize(("proxy", "status"), [("127.0.0.1", 200), ("10.0.0.1", 403)])
def test_only_a_trusted_proxy_can_claim_https(proxy, status):
    with zs3.start(acl=":".join(ADMIN), bucket="home", trusted_proxy=proxy) as server:
        admin = Client([port_of(server)], "home", ADMIN)
        put_policy(
            {"admin": admin}, statement("Deny", "s3:*", Bool={"aws:SecureTransport": "False"})
        )
        assert admin.put("k", x_forwarded_proto="https").status == status
        admin.close()


# --- An independent model ---

ACTIONS = ["s3:*", "s3:Get*", "s3:GetObject", "s3:PutObject", "s3:ListBucket", "s3:?utObject"]
RESOURCES = ["", "/*", "/ann/*", "/${aws:username}/*", "/b?b/k", "/*/k", "/[a]/*"]
CONDITIONS = [
    ("IpAddress", "aws:SourceIp", ["10.0.0.0/8", "192.0.2.7"]),
    ("NotIpAddress", "aws:SourceIp", ["10.1.0.0/16"]),
    ("StringEquals", "aws:username", ["ann"]),
    ("StringEquals", "aws:Referer", ["http://bob/", "http://bob/", "http://ann/page"]),
    ("StringNotEquals", "aws:username", ["bob", "w*"]),
    ("StringNotEquals", "aws:Referer", ["http://bob/", "http://bob/"]),
    ("StringLike", "aws:Referer", ["http://${aws:username}/*"]),
    ("StringNotLikeIfExists", "aws:Referer", ["*ann*"]),
    ("StringEqualsIgnoreCase", "aws:Referer", ["HTTP://BOB/"]),
    ("ArnNotLike", "aws:PrincipalArn", ["arn:aws:iam::*:user/?nn"]),
    ("Null", "aws:Referer", ["true"]),
]


def random_statement(rng):
    made = {"Effect": rng.choice(["Allow", "Allow", "Deny"])}
    made[rng.choice(["Action", "Action", "NotAction"])] = rng.choices(ACTIONS, k=rng.randint(1, 2))
    names = [ARN + name for name in rng.choices(RESOURCES, k=rng.randint(1, 3))]
    made[rng.choice(["Resource", "Resource", "NotResource"])] = names
    made["Condition"] = {}
    for operator, key, values in rng.sample(CONDITIONS, rng.choice([0, 0, 1, 2, 3])):
        made["Condition"].setdefault(operator, {})[key] = values  # an operator can have two keys
    return made


def model_like(pattern, text, user):
    if "${aws:username}" in pattern and not user:
        return False
    pattern = re.escape(pattern.replace("${aws:username}", user))
    return bool(re.fullmatch(pattern.replace(r"\*", ".*").replace(r"\?", "."), text))


def model_condition(operator, value, wanted, user):
    if operator == "Null":
        return value is None
    if value is None:
        return "Not" in operator or operator.endswith("IfExists")
    if "Ip" in operator:
        found = any(ipaddress.ip_address(value) in ipaddress.ip_network(each) for each in wanted)
    elif "Like" in operator:
        found = any(model_like(each, value, user) for each in wanted)
    elif "IgnoreCase" in operator:
        found = value.upper() in wanted
    else:
        found = value in wanted
    return found != ("Not" in operator)


def model_effects(statements, action, resource, user, facts):
    """Return the effects of the statements that apply, following the IAM User Guide."""
    effects = set()
    for each in statements:
        applies = each.get("Principal", "*") in ("*", {"AWS": user})
        for name, text in (("Action", action), ("Resource", resource)):
            patterns = each.get(name) or each["Not" + name]
            applies &= any(model_like(item, text, user) for item in patterns) == (name in each)
        for operator, pairs in each["Condition"].items():
            for key, wanted in pairs.items():
                applies &= model_condition(operator, facts.get(key), wanted, user)
        if applies:
            effects.add(each["Effect"])
    return effects


def random_policy(rng, accept, with_principals):
    """Return the first random policy that the server accepts, and what accept() returned."""
    while True:
        statements = [random_statement(rng) for _ in range(rng.randint(1, 3))]
        if rng.random() < 0.3:  # the same statement again, perhaps with the other effect
            statements.append(statements[0] | {"Effect": rng.choice(["Allow", "Deny"])})
        for each in statements if with_principals else ():
            each["Principal"] = rng.choice(["*", "*", {"AWS": "ann"}, {"AWS": "wes"}])
        try:
            return statements, accept(document(*statements))
        except ClientError as error:
            assert "Action does not apply" in str(error)


@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))]
)
def test_random_bucket_and_session_policies_agree_with_the_model(server, users, seed):
    rng = random.Random(seed)
    keys = ["ann/k", "bob/k", "wes/x", "[a]/k", "a/x"]
    for key in keys:
        users["admin"].put(key).ok()
    admin = server.client()
    outcomes = []
    for _ in range(25):
        policy, _ = random_policy(
            rng, lambda text: admin.put_bucket_policy(Bucket="home", Policy=text), True
        )
        parent = rng.choice([ANN, WRITER])
        session, (limited, token) = random_policy(
            rng, lambda text, parent=parent: temporary(server, parent, text), False
        )
        for _ in range(30):
            is_temporary = rng.random() < 0.4
            user = parent[1] if is_temporary else rng.choice(["", "ann", "bob", "wes"])
            method, action, key = rng.choice(
                [("GET", "s3:ListBucket", "")]
                + [(name.upper(), f"s3:{name}Object", rng.choice(keys)) for name in ("Get", "Put")]
            )
            address = rng.choice(["10.1.2.3", "10.2.0.1", "192.0.2.7", "2001:db8::1"])
            referer = rng.choice([None, "http://ann/page", "http://bob/"])
            facts = {"aws:SourceIp": address, "aws:Referer": referer}
            if user:
                facts["aws:username"] = user
                facts["aws:PrincipalArn"] = f"arn:aws:iam::000000000000:user/{user}"
            asked = action, f"{ARN}/{key}".rstrip("/"), user, facts
            effects = model_effects(policy, *asked)
            expected = "Deny" not in effects and (user == "wes" or "Allow" in effects)
            headers = {"x-forwarded-for": address} | ({"referer": referer} if referer else {})
            path = "/home/" + key.replace("[", "%5B").replace("]", "%5D")
            body = str(len(outcomes)).encode() if method == "PUT" else b""
            if is_temporary:
                expected &= model_effects(session, *asked) == {"Allow"}
                answer = limited.request(method, path, body=body, headers=headers | token)
            elif user:
                answer = users[user].request(method, path, body=body, headers=headers)
            else:
                answer = users["ann"].unsigned(method, path, headers, body)
            assert answer.status == (200 if expected else 403), (policy, session, asked)
            if body:  # only the disk can say what was stored, since a policy may deny every read
                assert (Path(server.data_dir, "home", key).read_bytes() == body) == expected
            outcomes.append(expected)
        limited.close()
    assert 0.1 < sum(outcomes) / len(outcomes) < 0.9


def test_in_a_batch_only_the_etag_of_a_key_counts_as_if_match(users):
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject", "Resource": f"{ARN}/*"}
    deny["Condition"] = {"Null": {"s3:if-match": "true"}}
    users["admin"].on_bucket("PUT", "policy", json.dumps({"Statement": deny}).encode()).ok()
    s3 = users["wes"]
    assert s3.delete_objects(["k"], if_match='"wrong"').text("Error/Code") == "AccessDenied"
    body = (
        f"<Delete><Object><Key>k</Key><ETag>{s3.head('k').etag}</ETag></Object></Delete>".encode()
    )
    s3.on_bucket("POST", "delete", body, {"content-md5": md5_base64(body)}).ok()
    assert s3.keys() == []
