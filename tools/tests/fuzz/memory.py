"""Send bulky requests as an anonymous client and as a reader, and measure the server's memory.

A *shape* is a request with a long text in one place. It is repeated with new texts for as long as
the server's memory grows. tracemalloc measures, so the results don't depend on the allocator."""

import contextlib
import functools
import itertools
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from fuzz import examples, messages
from fuzz.examples import Example
from fuzz.messages import Call
from fuzz.rounds import Sender
from support import forms
from support.servers import ACL, Server
from support.signatures import READER, amz_date

KiB = 1024
TEXT_BYTES = 12_000  # on the wire, so that a request head stays below its limit
MAX_PEAK_BYTES = 6000 * KiB  # compiling a long pattern takes the most
MAX_RETAINED_BYTES = 2500 * KiB  # by one shape, which can fill several caches
MAX_RESPONSE_BYTES = 300 * KiB  # SignatureDoesNotMatch repeats the request, also in hex
NOISE_BYTES = 8 * KiB
UNITS = ["a", "<", "a/", "a,", "a.", "\U0001f600"]

# Runs `zs3 server`, with a path that reports the current memory and the peak since the last call.
SERVER = """
import gc, os, tracemalloc, zs3
{}
@zs3.API.step(zs3.RECEIVED, first=True)
def measure(service, request):
    if request.path == "/measure":
        if not tracemalloc.is_tracing():
            gc.freeze()
            tracemalloc.start()
        gc.collect()
        sizes = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()
        return zs3.Response(200, body=b"%d %d" % sizes)
os._exit(zs3.main(["server", "--address=127.0.0.1:0", sys.argv[2].partition("=")[2]]))
"""
# Anyone may read, and a header becomes a part of a pattern.
POLICY = {
    "Version": "2012-10-17",
    "Statement": {
        "Effect": "Allow",
        "Principal": "*",
        "Action": "s3:GetObject",
        "Resource": ["arn:aws:s3:::photos/*/${aws:Referer}", "arn:aws:s3:::photos/k"],
    },
}
type Shape = Callable[[str], Call]


def with_header(name: str, text: str) -> Call:
    return Call("GET", "/photos/k", headers={name: text})


def with_parameter(name: str, text: str) -> Call:
    path = "/photos/k" if name.startswith(("response-", "versionId", "part")) else "/photos"
    return Call("GET", path, {name: text})


def many_names(text: str) -> dict[str, str]:
    return {f"{text[:6]}{number:x}": "" for number in range(500)}


def with_signature(access: str = READER[1], region: str = "eu", names: str = "") -> Call:
    date = amz_date()
    fields = f"Credential={access}/{date[:8]}/{region}/s3/aws4_request"
    fields += f", SignedHeaders=host;x-amz-date;{names}, Signature=0"
    headers = {"x-amz-date": date, "x-amz-content-sha256": "UNSIGNED-PAYLOAD"}
    return Call("GET", "/", headers=headers | {"authorization": f"AWS4-HMAC-SHA256 {fields}"})


def form(name: str, uses: int, text: str) -> Call:
    """Return a form in which a field begins with the file's name, `uses` times."""
    fields = forms.signed_form("photos", {"key": "k"}, v4=True) | {"x-amz-signature": "0"}
    fields[name] = "${filename}" * uses + fields[name]
    parts = [*itertools.starmap(forms.part, fields.items())]
    parts += forms.file_part(name=text.replace("/", "&")), f"--{forms.BOUNDARY}--\r\n".encode()
    headers = {"content-type": f'multipart/form-data; boundary="{forms.BOUNDARY}"'}
    return Call("POST", "/photos", headers=headers, body=b"".join(parts))


def session(**statement: object) -> Call:
    policy = {"Statement": {"Effect": "Allow", "Action": "s3:*", "Resource": "*"} | statement}
    return messages.sts_call({"Action": "AssumeRole", "Policy": json.dumps(policy)}, READER)


def as_reader(shape: Shape, text: str) -> Call:
    call = shape(text)
    messages.sign(call, READER)
    return call


def shapes() -> Iterator[tuple[str, Shape]]:
    plain: dict[str, Shape] = {
        "bucket": lambda text: Call("GET", f"/{text}"),
        "bucket of a preflight": lambda text: Call("OPTIONS", f"/{text}", {}, {"origin": "a"}),
        "object key": lambda text: Call("GET", f"/photos/{text}"),
        "method": lambda text: Call(text, "/photos"),
        "own path": lambda text: Call("GET", f"/_zs3/{text}"),
        "admin path": lambda text: Call("GET", f"/minio/admin/v3/{text}"),
        "header name": lambda text: with_header(text, ""),
        "header names": lambda text: Call("GET", "/photos/k", headers=many_names(text)),
        "parameter name": lambda text: with_parameter(text, ""),
        "parameter names": lambda text: Call("GET", "/photos/k", many_names(text)),
    }
    for name in sorted({*examples.HEADERS, "host", "referer", "user-agent"}):
        plain[f"header {name}"] = functools.partial(with_header, name)
    for name in examples.PARAMETERS:
        plain[f"parameter {name}"] = functools.partial(with_parameter, name)
    for name, shape in plain.items():
        yield name, shape
        yield f"{name} of a reader", functools.partial(as_reader, shape)
    for name, uses in itertools.product(("key", "policy", "x-amz-credential"), (1, 500)):
        yield f"form field {name} with {uses} file names", functools.partial(form, name, uses)
    yield "access key", with_signature
    yield "region", lambda text: with_signature(region=text)
    yield "signed headers", lambda text: with_signature(names=text)
    yield "session action", lambda text: session(Action=f"s3:*{text[:1800]}")
    yield "session resource", lambda text: session(Resource=f"arn:aws:*{text[:1800]}:::a")


@dataclass
class Usage:
    """The largest figures of any shape, in bytes."""

    peak: int = 0
    retained: int = 0
    response: int = 0
    findings: list[str] = field(default_factory=list)

    def add(self, name: str, other: Usage) -> None:
        limits = {
            "peak": MAX_PEAK_BYTES,
            "retained": MAX_RETAINED_BYTES,
            "response": MAX_RESPONSE_BYTES,
        }
        for figure, limit in limits.items():
            size = getattr(other, figure)
            setattr(self, figure, max(size, getattr(self, figure)))
            if size > limit:
                self.findings.append(f"{name}: {figure} {size // KiB} KiB")


def measure_shape(sender: Sender, shape: Shape, unit: str, numbers: Iterator[int]) -> Usage:
    def memory() -> list[int]:
        return [*map(int, sender.send(Call("GET", "/measure").to_message()).body.split())]

    unit_bytes = len(messages.encode_query({unit: ""}))
    usage = Usage()
    start = before = memory()[0]
    while usage.retained <= MAX_RETAINED_BYTES:
        for number in itertools.islice(numbers, 3):
            text = f"{number:06}" + unit * (TEXT_BYTES // unit_bytes)
            answer = sender.send(shape(text).to_message())
            usage.response = max(usage.response, len(answer.body) + len(str(answer.headers)))
        current, peak = memory()
        usage.peak = max(usage.peak, peak - before)
        usage.retained = max(usage.retained, current - start)
        if current < before + NOISE_BYTES:
            break
        before = current
    return usage


def measure_memory(seed: int, directory: Path, change: str = "", only: str = "") -> Usage:
    """Try each shape whose name begins with `only`. `change` is Python source that modifies zs3."""
    rng = Random(seed)
    numbers = itertools.count()
    usage = Usage()
    variables = {"ZS3_ACL": ACL.removeprefix("--acl="), "ZS3_WORKERS": "1", "ZS3_BUCKET": "photos"}
    prelude = SERVER.format(change)
    with (
        Server(data=directory / "data", environment=variables, prelude=prelude) as server,
        contextlib.closing(Sender(server.port)) as sender,
    ):
        for example in Example("PUT /photos/k"), Example("PUT /photos?policy", json.dumps(POLICY)):
            sender.send_example(example, messages.Scene({})).ok()
        for name, shape in shapes():
            if name.startswith(only):
                unit = rng.choice(UNITS) if seed else "a"
                usage.add(name, measure_shape(sender, shape, unit, numbers))
    return usage
