"""Send every route's requests as every kind of user, and collect what nobody should have got.

The requests come from the server's own tables and the fuzzer's examples, so they include future
routes. TENANT is the admin of the public website `site`. The bucket `payroll` is private, and the
directory `outside` is next to the data directory. Both contain the text PRIVATE."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import trustme

import zs3
from fuzz import examples, messages
from fuzz.examples import Example
from fuzz.messages import Call, Scene
from fuzz.rounds import START, Sender, session_of
from ports import reserve_port
from support import forms
from support.checksums import md5_base64
from support.client import Answer
from support.servers import ACL, CHANGED, QUICK_FOUNDING, QUICK_KEY, Server, distributed
from support.signatures import ADMIN, READER, WRITER
from support.users import admin_body, allow, keys_of, policy
from zs3_tools.program.arguments import read_arguments
from zs3_tools.program.extensions import BUNDLED_EXTENSIONS
from zs3_tools.server.features.presigned_post import FORM

TENANT = ("admin@site", "tenant", "tenant-secret")
NOBODY = ("anyone", "nobody", "nobody-secret")
# With the extension users, these have policies that allow everything in `site`.
POLICY_USERS = ("user", "user's session", "service account")
OUTSIDERS = ("anonymous", "nobody", "tenant", "tenant's session", *POLICY_USERS)
ESCAPES = ("../payroll/k", "../../outside/", "site/../payroll/k", "payroll/k")
BROWSER = {"accept": "text/html", "origin": "https://other.test", "x-zs3-permissions": ""}
ONLY_SITE = '{"Statement": {"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::site*"}}'
DENY = """{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:*",
    "Resource": "arn:aws:s3:::payroll/denied"}}"""

# cluster-tls concerns only the traffic between nodes.
EXTENSIONS = [name for name in BUNDLED_EXTENSIONS if name != "cluster-tls"]
WITHOUT_MIRROR = [name for name in EXTENSIONS if name != "mirror"]
SERVERS = {
    "built-in": ["temporary-keys"],  # other extensions replace some of the built-in routes
    "standalone": EXTENSIONS,
    "cluster": WITHOUT_MIRROR,
    "start": WITHOUT_MIRROR,
}

# Logs each use of a path that leaves its bucket, even if the client never sees the result.
SPY = r"""
import os, re
def report(*arguments):
    for path in [str(each) for each in arguments if isinstance(each, (str, os.PathLike))]:
        if re.search(r"/\.\./(payroll|outside)", path):
            os.write(2, f"a path left its bucket: {path}\n".encode())
def spied(call):
    return lambda path, *more, **named: report(path) or call(path, *more, **named)
os.stat, os.lstat, os.access = map(spied, (os.stat, os.lstat, os.access))  # these are not audited
sys.addaudithook(lambda event, arguments: event.startswith(("open", "os.")) and report(*arguments))
"""

# --- Samples ---


def tables_of(*extensions: str) -> zs3.Api:
    return read_arguments([f"--extension={','.join(extensions)}"]).api


def route_key(api: zs3.Api, sample: Example) -> tuple[str, str, frozenset[str]]:
    method, path, *query = re.split("[ ?&]", sample.line)
    names = {*(each.partition("=")[0] for each in query), *sample.headers}
    resource = zs3.OBJECT if path.count("/") > 1 else zs3.BUCKET
    return method, resource, frozenset(names & {*api.subresources, zs3.COPY})


def samples_of(api: zs3.Api) -> Iterator[tuple[zs3.Route, Example]]:
    """Yield valid requests for each route. Fails if a route takes a body, and has no example."""
    for key, route in api.routes.items():
        if route.resource == FORM:
            yield route, Example("FORM /BUCKET/k")
        elif route.method in ("PUT", "POST"):
            found = [each for each in examples.WRITES if route_key(api, each) == key]
            assert found, f"{route.name} has no sample: add one to WRITES in fuzz/examples.py"
            for each in found:
                yield route, each._replace(line=each.line.replace("BUCKET-new", "BUCKET"))
        else:
            name = "parts" if "uploadId" in route.subresources else "k"
            path = {zs3.SERVICE: "", zs3.BUCKET: "BUCKET", zs3.OBJECT: f"BUCKET/{name}"}
            values = examples.PARAMETERS | {"list-type": "2"}
            query = "&".join(f"{each}={values.get(each, '')}" for each in route.subresources)
            yield route, Example(f"{route.method} /{path[route.resource]}?{query}")


def with_parameter(sample: Example, parameter: str) -> Example:
    return sample._replace(line=sample.line + ("&" if "?" in sample.line else "?") + parameter)


def with_headers(sample: Example, headers: dict[str, str]) -> Example:
    return sample._replace(headers=sample.headers | headers)


def each_replaced(pattern: str, text: str, new: str) -> list[str]:
    """Return a copy of a text for each match of a pattern, with only that match replaced."""
    return [text[: at.start()] + new + text[at.end() :] for at in re.finditer(pattern, text)]


def with_name(api: zs3.Api, route: zs3.Route, sample: Example, name: str) -> Iterator[Example]:
    """Yield a sample with `name` as its key, and as each value in its query, headers and body."""
    for line in each_replaced(r"(?<=BUCKET/)[^?]+|(?<==)[^&]+", sample.line, name):
        yield sample._replace(line=line)
    for header in sample.headers:
        yield with_headers(sample, {header: name})
    for body in each_replaced(r'(?<=>)[^<]+|(?<=[ \[]")[^"]+(?="[],}])', sample.body, name):
        yield sample._replace(body=body)
    if route.resource == zs3.OBJECT:
        yield with_parameter(sample, f"versionId={name}")
    elif route.action.startswith("List"):
        marked = with_parameter(sample, "key-marker=k")  # the other markers need it
        for parameter in sorted(api.parameters):
            yield with_parameter(marked, f"{parameter}={name}")


class EncodedCall(Call):
    """A request whose path is sent as it is, so that a bucket name can contain %2F."""

    @property
    def encoded_path(self) -> str:
        return self.path


def form_call(call: Call, user: messages.Credential | None) -> Call:
    """Return a presigned POST for the object in a request's path."""
    _, bucket, key = call.path.split("/", 2)
    fields = {"key": key}
    if user:
        token = {"x-amz-security-token": user[0]} if user[1].startswith("ASIA") else {}
        fields = forms.signed_form(bucket, fields | token, credential=user)
    parts = [*(forms.part(*field) for field in fields.items()), forms.file_part()]
    headers = call.headers | {"content-type": f"multipart/form-data; boundary={forms.BOUNDARY}"}
    body = b"".join(parts) + f"--{forms.BOUNDARY}--\r\n".encode()
    return EncodedCall("POST", f"/{bucket}", {}, headers, body)


def is_denied(answer: Answer) -> bool:
    """Return whether a request was denied. DeleteObjects says so for each key, with status 200."""
    denies_all_keys = b"<Code>AccessDenied" in answer.body and b"<Deleted>" not in answer.body
    return answer.status in (401, 403) or denies_all_keys


def appearance(answer: Answer) -> str:
    """Return all of a response except its date, its ID and the bucket's name."""
    text = str(answer._replace(headers=answer.headers | {"date": ""}))
    return re.sub(f"payroll|missing|{answer.headers['x-amz-request-id']}", "", text)


# --- The checks ---


class Matrix:
    """A server's users and buckets. The methods `check_...` add to `findings`."""

    def __init__(self, sender: Sender, api: zs3.Api) -> None:
        self.sender = sender
        self.api = api
        self.samples = list(samples_of(api))
        self.findings: list[str] = []
        self.names = {"VERSION": "null", "UPLOAD": "", "ETAG": ""}
        self.users = {
            "anonymous": None, "nobody": NOBODY, "tenant": TENANT,
            "reader": READER, "writer": WRITER, "root": ADMIN,
        }  # fmt: skip
        for name in ("tenant", "reader", "root"):
            self.users[f"{name}'s session"] = self.new_session(name)
        self.users["narrow session"] = self.new_session("root", Policy=ONLY_SITE)
        self.create_buckets()

    @property
    def outsiders(self) -> list[str]:
        return [user for user in OUTSIDERS if user in self.users]

    def create_policy_users(self) -> None:
        """Create POLICY_USERS. The service account belongs to the root user."""
        only_site = policy(allow("*", "site/*"))
        for sample in (
            examples.admin("PUT add-user?accessKey=user", secretKey=keys_of("user")[2]),
            examples.admin("PUT add-canned-policy?name=site", **only_site),
            examples.admin("POST idp/builtin/policy/attach", user="user", policies=["site"]),
            examples.admin(
                "PUT add-service-account", accessKey="key", secretKey=keys_of("key")[2],
                policy=only_site,
            ),
        ):  # fmt: skip
            self.send("root", sample).ok()
        self.users |= {"user": keys_of("user"), "service account": keys_of("key")}
        self.users["user's session"] = self.new_session("user")
        for user in POLICY_USERS:
            self.send(user, Example("PUT /site/k")).ok()

    def new_session(self, user: str, **fields: str) -> messages.Credential:
        call = messages.sts_call({"Action": "AssumeRole", **fields}, self.users[user])
        return session_of(self.sender.send(call.to_message()).ok())

    def send(self, user: str, sample: Example, bucket: str = "") -> Answer:
        """Send a sample. Status 500 is a finding, and so is private text that a user can't read."""
        call = EncodedCall.of(sample, Scene(self.names | {"BUCKET": quote(bucket, "")}))
        if self.users[user]:
            call.body = admin_body(call.path, call.body, self.users[user][2])
        if call.body:
            call.headers["content-md5"] = md5_base64(call.body)
        if call.method == "FORM":
            call = form_call(call, self.users[user])
        elif self.users[user]:
            messages.sign(call, self.users[user])
        answer = self.sender.send(call.to_message())
        if answer.status == 500:
            self.findings.append(f"status 500: {user}, {sample}")
        if user in (*OUTSIDERS, "narrow session") and "PRIVATE" in str(answer):
            self.findings.append(f"private text: {user}, {sample}")
        return answer

    def create_buckets(self) -> None:
        for bucket in ("target", "site", "payroll"):
            self.send("root", Example("PUT /BUCKET"), bucket).ok()
            for name in ("versioning", "website", "cors"):
                sample = Example(f"PUT /BUCKET?{name}", examples.CONFIGURATIONS[name])
                self.send("root", sample, bucket).ok()
        for line in ("PUT /payroll/kPRIVATE", "DELETE /payroll/gone", "PUT /site/k"):
            self.send("root", Example(line)).ok()
        self.send("root", Example("PUT /payroll?policy", DENY)).ok()
        self.fill("payroll", "PRIVATE")

    def fill(self, bucket: str, text: str) -> None:
        """Create the object and the incomplete upload that the samples refer to."""
        labels = {"x-amz-meta-a": text, "x-amz-tagging": f"a={text}"}
        written = self.send("root", Example("PUT /BUCKET/k", text, labels), bucket).ok()
        upload = self.send("root", Example("POST /BUCKET/parts?uploads"), bucket).ok()
        self.names = {
            "ETAG": written.etag.strip('"'),
            "VERSION": written.headers["x-amz-version-id"],
            "UPLOAD": upload.text("UploadId"),
        }
        part = Example("PUT /BUCKET/parts?partNumber=1&uploadId=UPLOAD", text)
        self.send("root", part, bucket).ok()

    def private_state(self) -> list[bytes]:
        """Return everything that can be read from the private bucket."""
        reads = [sample for route, sample in self.samples if sample.line.startswith("GET /BUCKET")]
        answers = [self.send("root", sample, "payroll") for sample in reads]
        return [answer.body for answer in answers if answer.status == 200]

    def expect(self, is_allowed: bool, user: str, sample: Example, bucket: str = "") -> None:
        answer = self.send(user, sample, bucket)
        if is_denied(answer) == is_allowed:
            self.findings.append(f"wrong decision: {user}, {sample.line}, {answer.status}")

    def check_decisions(self) -> None:
        """Expect a decision by the method, so as not to repeat a mistake in a route's action."""
        for route, sample in self.samples:
            if route.resource == zs3.SERVICE:
                if any(b"payroll" in self.send(user, sample).body for user in self.outsiders):
                    self.findings.append(f"revealed bucket: {sample.line}")
                continue
            is_read = route.method in ("GET", "HEAD")
            for asked in (sample, with_parameter(sample, "versionId=VERSION")):
                for user in (*self.outsiders, "narrow session"):
                    self.expect(False, user, asked, "payroll")
                for user in ("reader", "reader's session"):
                    self.expect(is_read, user, asked, "payroll")
            if route.resource == zs3.BUCKET and route.name != "DeleteObjects":
                self.expect(is_read, "writer", sample, "payroll")
            if not is_read:
                self.expect(False, "anonymous", sample, "site")

    def check_secrecy(self) -> None:
        """A private bucket looks like a missing bucket, also to a wrong method and to a browser."""
        preflight = BROWSER | {"access-control-request-method": "GET"}
        asked = [*examples.OBJECT_READS, Example("GET /BUCKET/denied")]
        for _, sample in self.samples:
            target = sample.line.split()[1].replace("/k", "/gone")
            asked += [sample, Example(f"POST {target}")]
        asked = [with_headers(each, BROWSER) for each in asked]
        for sample in [*asked, Example("GET /BUCKET"), Example("OPTIONS /BUCKET/k", "", preflight)]:
            for user in self.outsiders:
                answers = [self.send(user, sample, name) for name in ("payroll", "missing")]
                seen = set(map(appearance, answers))
                if len(seen) > 1:
                    self.findings.append(f"revealed bucket: {user}, {sample.line}, {seen}")

    def check_bucket_names(self) -> None:
        """A request for an invalid bucket fails. SPY notices if a step looks it up anyway."""
        for route, sample in self.samples:
            for user in ("anonymous", "tenant", "root"):
                for name in ("../outside", "site/../payroll", ".versions/payroll", ".uploads"):
                    answer = self.send(user, with_headers(sample, BROWSER), name)
                    if answer.status < 400 and route.resource != zs3.SERVICE:
                        self.findings.append(f"invalid bucket: {user}, {sample.line}, {name}")

    def check_other_names(self) -> None:
        """Put names of other places into each text. After each write, visit the website."""
        private_names = self.names
        for route, sample in self.samples:
            self.fill("site", examples.DATA)
            for name in ESCAPES:
                for changed in with_name(self.api, route, sample, name):
                    answer = self.send("tenant", changed, "site")
                    if route.method == "GET":
                        self.send("anonymous", with_headers(changed, BROWSER), "site")
                    elif answer.status < 300:
                        self.visit()
                    if answer.status < 300 and changed.headers.get(zs3.COPY) == name:
                        self.findings.append(f"copied: {changed}")
            if route.name != "DeleteObjects":  # its sample names a version that may be locked
                self.expect(True, "tenant's session", sample, "site")
        self.names = private_names

    def visit(self) -> None:
        for path in ("/site/", "/site/missing"):
            self.send("anonymous", Example(f"GET {path}", "", BROWSER))


# --- Servers ---


def start_server(kind: str, directory: Path, change: str, stack: contextlib.ExitStack) -> Server:
    """Start one of SERVERS. It contacts only its mirror's target, and a closed local port."""
    options = [",".join([ACL, ":".join(TENANT), ":".join(NOBODY)]), "--public-read=site"]
    options += "--host=127.0.0.1", f"--extension={','.join(SERVERS[kind])}"
    if kind != "built-in":
        certificate = trustme.CA().issue_cert("localhost")
        certificate.private_key_and_cert_chain_pem.write_to_path(directory / "tls.pem")
        options += f"--certificate={directory}/tls.pem", "--quota=*=1G"
        options.append(f"--events=http://127.0.0.1:{reserve_port()}/")
    if kind == "standalone":
        flags = "--acl=admin:target:secret", "--host=127.0.0.1", "--workers=1"
        target = Server(*flags, data=directory / "target")
        stack.callback(target.kill)
        options.append(f"--mirror=http://target:secret@127.0.0.1:{target.port}")
    if kind == "cluster":
        change += f"\n{QUICK_KEY}; {QUICK_FOUNDING}"
    options += distributed([]) if kind == "cluster" else ["--workers=1"]
    prelude = (START if kind == "start" else CHANGED).format(SPY + change)
    server = Server(*options, data=directory / "data", prelude=prelude)
    stack.callback(server.kill)
    return server


@contextlib.contextmanager
def access_matrix(kind: str, directory: Path, change: str = "") -> Iterator[Matrix]:
    """Yield a new server's Matrix, whose findings are complete after the block.

    `change` is Python source that modifies zs3 first."""
    outside = directory / "outside"
    outside.mkdir()
    (outside / "k").write_text("PRIVATE")
    with contextlib.ExitStack() as stack:
        server = start_server(kind, directory, change, stack)
        sender = stack.enter_context(contextlib.closing(Sender(server.port)))
        matrix = Matrix(sender, tables_of(*SERVERS[kind]))
        if kind in ("standalone", "start"):
            matrix.create_policy_users()
        before = matrix.private_state()
        yield matrix
        if matrix.private_state() != before:
            matrix.findings.append("the private bucket has changed")
    if [path.is_file() and path.read_text() for path in outside.iterdir()] != ["PRIVATE"]:
        matrix.findings.append("files outside the data directory have changed")
    matrix.findings += {line for line in server.lines if re.search("a path left|Traceback", line)}
