"""Send the same generated requests to two releases, and collect every difference.

1. A round starts a server of each release, either as `zs3` or as `zs3 server`.
2. A scenario gives both servers a bucket, its objects and settings, and credentials of every kind,
   with generated policies. The requests that set this up are compared too.
3. Each client sends generated requests. A response counts as its Outcome.
4. The root user reads the bucket from both servers.

Once a write has had different outcomes, the buckets may differ, so the scenario ends there."""

import contextlib
import json
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

from botocore.parsers import RestXMLParser

from fuzz import examples, messages
from fuzz.examples import Example
from fuzz.messages import Call, Scene
from fuzz.rounds import Sender, session_of
from support.access_matrix import form_call
from support.checksums import md5_base64
from support.client import Answer
from support.commands import started
from support.users import admin_body
from tools.tests.server.policy.scenarios import EXTENSIONS, OBJECTS, Generator, Step

SCENARIOS = 16  # in a round
SESSIONS = 5  # how often a scenario gets new temporary credentials, with new policies
REQUESTS = 30  # after each of those times
SECRET = "hunter2-hunter2"
BUCKETS = [f"bucket-{number:02}" for number in range(SCENARIOS)]
ROLES = {"root": "admin", "reader": "reader", "writer": "writer"}
LIMITED_ROLES = {"tenant": f"writer@{'+'.join(BUCKETS[::2])}", "guest": "anyone"}
SETTINGS = [name for name in examples.CONFIGURATIONS if "&" not in name]
# The elements whose texts differ between any two servers.
UNIQUE = re.compile(
    rb"<(Initiated|LastModified|RetainUntilDate|\w*(?:UploadId|VersionId)\w*)>[^<]*"
)


class Outcome(NamedTuple):
    """What an application sees of a response, apart from its data."""

    status: int
    code: str  # as boto3 reads it; for DeleteObjects, the codes of the object keys
    allowed_origin: str | None

    @classmethod
    def of(cls, answer: Answer) -> Outcome:
        codes = b" ".join(re.findall(rb"<Code>(\w+)", answer.body)).decode()
        if answer.status >= 400 and answer.headers.get("content-type") == "application/json":
            codes = json.loads(answer.body)["Code"]
        elif answer.status >= 400:
            response = {"status_code": answer.status, "headers": {}, "body": answer.body}
            codes = RestXMLParser().parse(response, None)["Error"]["Code"]
        return cls(answer.status, codes, answer.headers.get("access-control-allow-origin"))

    @property
    def is_denied(self) -> bool:
        return self.status == 403 or "AccessDenied" in self.code

    def __str__(self) -> str:
        return " ".join(str(each) for each in self if each)


class Difference(NamedTuple):
    """A request with two outcomes. For a bucket's state, the codes are the two documents."""

    place: str  # the round and the bucket
    step: Step
    old: Outcome
    new: Outcome
    policies: dict[str, dict]  # by client; also under "bucket" and "bucket ACL"

    def kind(self) -> str:
        return f"{self.step.client}: {self.old!s:.40} -> {self.new!s:.40}"

    def __str__(self) -> str:
        names = "bucket", self.step.client, self.step.client.removesuffix("'s session")
        policies = {name: self.policies[name] for name in names if name in self.policies}
        return f"{self.place}: {self.step}\n  {self.old}\n  {self.new}\n  {json.dumps(policies)}"


class Side:
    """One of the two servers, with its own IDs and credentials."""

    def __init__(self, sender: Sender, roles: dict[str, str]) -> None:
        self.sender = sender
        self.names = {"BUCKET": "", "VERSION": "null", "UPLOAD": "none", "ETAG": ""}
        self.clients = {name: (role, name, SECRET) for name, role in roles.items()}
        self.clients |= {"anonymous": None, "wrong secret": ("", "root", "wrong")}

    def send(self, step: Step) -> Answer:
        credential = self.clients[step.client]
        if step.operation == "AssumeRole":
            fields = {"Action": "AssumeRole", "Policy": Scene(self.names).fill(step.example.body)}
            return self.sender.send(messages.sts_call(fields, credential).to_message())
        call = Call.of(step.example, Scene(self.names))
        call.path = unquote(call.path)
        call.body = admin_body(call.path, call.body, SECRET)
        if call.body:
            call.headers["content-md5"] = md5_base64(call.body)
        if call.method == "FORM":
            call = form_call(call, credential)
        elif credential and step.signature == "header":
            messages.sign(call, credential)
        elif credential and step.signature == "URL":
            messages.presign(call, credential)
        elif credential:
            messages.sign_v2(call, step.signature == "Version 2 URL", credential)
        return self.sender.send(call.to_message())


class Diverged(Exception):
    """The two buckets may differ from now on."""


class Comparison:
    """The scenarios of one round."""

    def __init__(self, name: str, generator: Generator, sides: list[Side]) -> None:
        self.name = name
        self.generator = generator
        self.sides = sides
        self.permanent = list(sides[0].clients)
        self.differences: list[Difference] = []
        self.counts: Counter[tuple[str, str, bool]] = Counter()  # client, operation, is allowed
        self.policies: dict[str, dict] = {}
        self.clients: list[str] = []

    def note(self, step: Step, old: Outcome, new: Outcome) -> None:
        if old != new:
            place = f"{self.name}, {self.sides[0].names['BUCKET']}"
            self.differences.append(Difference(place, step, old, new, dict(self.policies)))

    def send(self, step: Step) -> list[Answer]:
        """Send a request to both servers, and compare the outcomes."""
        answers = [side.send(step) for side in self.sides]
        old, new = map(Outcome.of, answers)
        self.note(step, old, new)
        self.counts[step.client, step.operation, not new.is_denied] += 1
        return answers

    def change(self, step: Step) -> list[Answer]:
        """Like `send`, but raises Diverged if only one of the servers may have changed anything."""
        old, new = answers = self.send(step)
        is_read = step.example.line.startswith(("GET", "HEAD", "OPTIONS"))
        has_effect = not is_read and min(old.status, new.status) < 300
        if has_effect and Outcome.of(old)[:2] != Outcome.of(new)[:2]:
            raise Diverged
        if has_effect and re.match(r"PUT /BUCKET/?\?(.*&)?acl", step.example.line):
            self.policies["bucket ACL"] = step.example.headers
        return answers

    def as_root(self, line: str, body: str = "", headers: dict | None = None) -> list[Answer]:
        answers = self.change(Step("root", "setup", Example(line, body, headers or {})))
        return [answer.ok() for answer in answers]

    def fill_bucket(self) -> None:
        chance = self.generator.chance
        lock = {"x-amz-bucket-object-lock-enabled": "true"} if chance(0.2) else {}
        self.as_root("PUT /BUCKET", "", lock)
        for name, share in ("versioning", 0.5), ("cors", 0.5), ("website", 0.1):
            if chance(share):
                self.as_root(f"PUT /BUCKET?{name}", examples.CONFIGURATIONS[name])
        if chance(0.1):
            self.as_root("PUT /BUCKET?acl", "", {"x-amz-acl": "public-read"})
        for key, tags in OBJECTS.items():
            self.as_root(f"PUT /BUCKET/{quote(key)}", examples.DATA, {"x-amz-tagging": tags})
        heads = self.as_root("HEAD /BUCKET/k")
        labels = {"x-amz-tagging": "open=yes", "x-amz-acl": "private"}
        uploads = self.as_root("POST /BUCKET/parts?uploads", "", labels)
        for side, head, upload in zip(self.sides, heads, uploads, strict=True):
            side.names["VERSION"] = head.headers.get("x-amz-version-id", "null")
            side.names["ETAG"] = head.etag.strip('"')
            side.names["UPLOAD"] = upload.text("UploadId")
        self.as_root("PUT /BUCKET/parts?partNumber=1&uploadId=UPLOAD", examples.DATA)

    def with_policy(self, owner: str, make_step, *principals: object) -> list[Answer]:
        """Try generated policies until both servers accept the same policy. Raises Diverged."""
        for _ in range(50):
            self.policies[owner] = self.generator.policy(*principals)
            answers = self.send(make_step(self.policies[owner]))
            if all(answer.status < 300 for answer in answers):
                return answers
        raise Diverged

    def add_client(self, name: str, credentials: list[messages.Credential]) -> None:
        for side, credential in zip(self.sides, credentials, strict=True):
            side.clients[name] = credential
        self.clients = sorted({*self.clients, name})

    def add_users(self) -> None:
        """Add a user, its service account, and an access key of `zs3 users add`."""
        bucket = self.sides[0].names["BUCKET"]

        def admin(operation: str, line: str, **fields: object) -> Step:
            return Step("root", operation, examples.admin(line, **fields))

        self.as_root(*examples.admin("PUT add-user?accessKey=BUCKET-user", secretKey=SECRET))
        line = "PUT add-canned-policy?name=BUCKET"
        self.with_policy("user", lambda policy: admin("AddPolicy", line, **policy))
        names = self.generator.rng.choice(["BUCKET", "BUCKET", "BUCKET,readonly", "readwrite"])
        query = f"policyName={names}&userOrGroup=BUCKET-user&isGroup=false"
        self.as_root(*examples.admin(f"PUT set-user-or-group-policy?{query}"))
        self.add_client("user", [("", f"{bucket}-user", SECRET)] * 2)

        accounts = []  # one server may have accepted an earlier attempt

        def account(policy: dict) -> Step:
            accounts.append(f"{bucket}-key{len(accounts)}")
            keys = {"accessKey": accounts[-1], "secretKey": SECRET, "targetUser": "BUCKET-user"}
            return admin("AddServiceAccount", "PUT add-service-account", policy=policy, **keys)

        self.with_policy("service account", account)
        self.add_client("service account", [("", accounts[-1], SECRET)] * 2)
        self.add_preset_key(f"{bucket}-app")

    def add_preset_key(self, access: str) -> None:
        rng = self.generator.rng
        fields = {"access_key": access, "buckets": ["BUCKET"], **rng.choice([{}, {"prefix": "a"}])}
        fields["preset"] = rng.choice(["read-write", "read-only", "append-only"])
        self.policies["preset key"] = fields
        if fields["preset"] == "append-only":  # the buckets stay alike if one release lacks presets
            self.as_root("PUT /BUCKET?versioning", examples.CONFIGURATIONS["versioning"])
        answers = self.send(Step("root", "AddKey", Example("POST /_zs3/users", json.dumps(fields))))
        if all(answer.status < 300 for answer in answers):
            secrets = [json.loads(answer.body)["secret_key"] for answer in answers]
            self.add_client("preset key", [("", access, secret) for secret in secrets])

    def add_session(self, parent: str) -> None:
        def assume_role(policy: dict) -> Step:
            return Step(parent, "AssumeRole", Example("POST /", json.dumps(policy)))

        name = f"{parent}'s session"
        self.add_client(name, [*map(session_of, self.with_policy(name, assume_role))])

    def add_bucket_policy(self) -> None:
        def put_policy(policy: dict) -> Step:
            return Step(
                "root", "PutBucketPolicy", Example("PUT /BUCKET?policy", json.dumps(policy))
            )

        self.with_policy("bucket", put_policy, "*", "*", {"AWS": ["reader", "writer"]})

    def read(self, line: str) -> list[Answer]:
        """Compare a document of the bucket, without its dates and IDs."""
        step = Step("root", "state", Example(line))
        answers = [side.send(step) for side in self.sides]
        texts = [UNIQUE.sub(rb"<\1>", each.body) if each.status == 200 else b"" for each in answers]
        pairs = zip(answers, texts, strict=True)
        self.note(step, *(Outcome(each.status, text.decode(), None) for each, text in pairs))
        return answers

    def compare_state(self) -> None:
        self.counts["root", "state", True] += 1
        self.read("GET /BUCKET?policy")
        self.send(Step("root", "DeleteBucketPolicy", Example("DELETE /BUCKET?policy")))
        for name in (*SETTINGS, "versions", "uploads"):
            self.read(f"GET /BUCKET?{name}")
        listing, _ = self.read("GET /BUCKET?list-type=2")
        for key in listing.texts("Contents/Key"):
            for query in "", "?tagging", "?acl", "?retention", "?legal-hold":
                self.read(f"GET /BUCKET/{quote(key)}{query}")

    def run_scenario(self, bucket: str, has_users: bool) -> None:
        for side in self.sides:
            side.names["BUCKET"] = bucket
        self.policies = {}
        self.clients = []
        self.fill_bucket()
        if has_users:
            self.add_users()
        if self.generator.chance(0.6):
            self.add_bucket_policy()
        for _ in range(SESSIONS):
            for parent in ("root", "writer", "user") if has_users else ("root", "writer"):
                self.add_session(parent)
            # Clients with generated policies have the most to show, and root undoes the setup.
            clients = [*self.permanent, "anonymous", *self.clients * 3]
            for client in self.generator.rng.choices(clients, k=REQUESTS):
                self.change(self.generator.step(client))
        self.compare_state()


@contextlib.contextmanager
def running_side(program: list[str], command: str, data: Path, roles: dict) -> Iterator[Side]:
    """Start a release as `command`, which is "zs3" or "zs3 server"."""
    arguments = ["--host=127.0.0.1", "--port=0", f"--data-dir={data}"]
    if command == "zs3 server":
        arguments = ["server", "--address=127.0.0.1:0", str(data)]
    variables = {
        "ZS3_ACL": ",".join(f"{role}:{name}:{SECRET}" for name, role in roles.items()),
        "ZS3_EXTENSION": ",".join(EXTENSIONS),
        "ZS3_TRUSTED_PROXY": "127.0.0.1",
        "ZS3_WORKERS": "1",
        "MINIO_BROWSER": "off",
    }
    with (
        started(*program, *arguments, "--quiet", "--no-fsync", **variables) as server,
        contextlib.closing(Sender(server.port)) as sender,
    ):
        yield Side(sender, roles)


def compare(old: list[str], new: list[str], command: str, seed: int, directory: Path) -> Comparison:
    """Run one round. `old` and `new` are the command lines that start the two programs."""
    name = f"{command}, seed {seed}"
    generator = Generator(name)
    # Buckets are hidden from strangers once there is a limited role or a user.
    roles = ROLES | (LIMITED_ROLES if seed % 2 == 0 else {})
    with (
        running_side(old, command, directory / "old", roles) as old_side,
        running_side(new, command, directory / "new", roles) as new_side,
    ):
        comparison = Comparison(name, generator, [old_side, new_side])
        for bucket in BUCKETS:
            with contextlib.suppress(Diverged):
                comparison.run_scenario(bucket, has_users=bucket not in BUCKETS[:2])
    return comparison
