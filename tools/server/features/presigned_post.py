"""Presigned POST: uploads from HTML forms, which carry a signed policy instead of credentials."""

import base64
import hmac
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from zs3 import (
    ACL,
    ALGORITHM,
    ANYONE,
    ERRORS,
    MAX_PUT_BYTES,
    PROXY_HEADERS,
    SMALL_BYTES,
    TAGS,
    TOKEN,
    XML_DECLARATION,
    BlockReader,
    Body,
    KiB,
    Request,
    Response,
    S3Error,
    Service,
    Store,
    authorize,
    buffered,
    check_host_bucket,
    check_key,
    existing,
    find_credential,
    invalid,
    is_bucket_name,
    mismatch,
    parse_credential,
    parse_xml,
    put_object,
    request_url,
    signature,
    signing_key,
    steps_for,
    when,
    xml,
)

from ..dates import parse_iso_date
from ..documents import shallow
from .tags import MAX_OBJECT_TAGS, TAGS_SCHEMA, parse_tag_set

MAX_FORM_BYTES = 20 * KiB  # everything before the file's content; S3 "HTML form fields"
ERRORS |= {
    "InvalidPolicyDocument": (400, "The policy of the form is not valid."),
    "MalformedPOSTRequest": (
        400,
        "The body of your POST request is not well-formed multipart/form-data.",
    ),
    "MaxPostPreDataLengthExceeded": (
        400,
        "Your POST request fields preceding the upload file were too large.",
    ),
}

CONTROL = re.compile("[\x00-\x1f\x7f]")
FILE_NAME = "${filename}"  # in a form field, this is replaced by the uploaded file's name
# The required fields for Signature Version 2 and for Version 4.
FORM_SIGNATURES = (
    ("AWSAccessKeyId", "Signature", "Policy"),
    ("X-Amz-Algorithm", "X-Amz-Credential", "X-Amz-Date", "X-Amz-Signature", "Policy"),
)
ONE_FILE = "POST requires exactly one file upload per request."
# These fields need no condition in the policy.
FREE_FIELDS = {"awsaccesskeyid", "policy", "signature", "x-amz-signature"}
ORIGIN_HEADERS = {"host", "referer", "user-agent", *PROXY_HEADERS}  # fields cannot set these
SIZE_RANGE = "content-length-range"
OPERATORS = ("eq", "starts-with", SIZE_RANGE)  # in the conditions of a POST policy
POLICY_ESCAPES = {"$": "$", "v": r"\u000b"}  # escapes that JSON lacks -> their JSON equivalents
FORM_DATA = r"content-disposition:\s*form-data"  # the header that each part of a form has
# A parameter of a header: `; name="a b"` or `; name=key` (RFC 2045, 5.1)
PARAMETER = re.compile(r';\s*([^\s=;]+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^;\r\n]*))', re.DOTALL)


def parameters(headers: str, value: str) -> dict[str, str]:
    """Return the parameters of the line in `headers` that starts with `value`.

    The result is indexed by lower-case name.
    """
    line = re.search(rf"(?im)^{value}\b(.*)", headers)
    return {
        name.lower(): re.sub(r'\\(["\\])', r"\1", quoted) or token.strip()
        for name, quoted, token in PARAMETER.findall(line[1] if line else "")
    }


def read_form(request: Request) -> tuple[dict[str, str], Iterator[bytes]]:
    """Parse a form, and return the fields before the file and an iterator over the file's content.

    Field names are in lower case. The values of a repeated field are joined with commas.
    """
    kind = request.header("content-type")
    if not kind.lower().startswith("multipart/form-data"):
        text = "Bucket POST must be of the enclosure-type multipart/form-data"
        raise S3Error("PreconditionFailed", Condition=text)
    if not (boundary := parameters(kind, "multipart/form-data").get("boundary")):
        raise S3Error("MalformedPOSTRequest")
    end = f"\r\n--{boundary}".encode("latin-1")
    source = buffered(request.wire)
    start = source.read(MAX_FORM_BYTES)
    rest = (b"\r\n" + start).partition(end)[2]  # a boundary begins with a line break
    fields: dict[str, str] = {}
    try:
        while b"\r\n\r\n" in rest:
            head, _, rest = rest.partition(b"\r\n\r\n")
            if not (part := parameters(head.decode(), FORM_DATA)):
                raise S3Error("MalformedPOSTRequest")
            name = part.get("name", "").lower()
            if name == "file":  # as in S3, ${filename} is kept if there is no filename parameter
                file_name = re.split(r"[/\\]", part.get("filename", FILE_NAME))[-1]
                return _with_file_name(fields, file_name), read_form_file(source, rest, end)
            value, found, rest = rest.partition(end)
            if not found:
                break
            fields[name] = f"{fields[name]},{value.decode()}" if name in fields else value.decode()
    except UnicodeDecodeError:
        raise S3Error("MalformedPOSTRequest", "The fields of a form must be UTF-8.") from None
    if len(start) == MAX_FORM_BYTES:
        raise S3Error("MaxPostPreDataLengthExceeded", MaxPostPreDataLengthBytes=MAX_FORM_BYTES)
    if rest[:2] == b"--":  # the closing boundary: the form has no file
        raise invalid("file", 0, ONE_FILE)
    raise S3Error("MalformedPOSTRequest")


def _with_file_name(fields: dict[str, str], file_name: str) -> dict[str, str]:
    """Replace ${filename} in a form's fields. Raises MaxPostPreDataLengthExceeded."""
    uses = sum(text.count(FILE_NAME) for text in fields.values())
    if uses * len(file_name.encode()) > MAX_FORM_BYTES:
        raise S3Error("MaxPostPreDataLengthExceeded", MaxPostPreDataLengthBytes=MAX_FORM_BYTES)
    return {name: text.replace(FILE_NAME, file_name) for name, text in fields.items()}


def read_form_file(source: Any, rest: bytes, end: bytes) -> Iterator[bytes]:
    """Yield the content of a form's file, up to the boundary `end`. Later fields are ignored."""
    while end not in rest:
        if len(rest) > len(end):
            yield rest[: -len(end)]
            rest = rest[-len(end) :]
        if not (data := source.read1(SMALL_BYTES)):
            raise S3Error("IncompleteBody")
        rest += data
    last, _, rest = rest.partition(end)
    if last:  # an empty block would end the body before the check below
        yield last
    for part in (rest + source.read(MAX_FORM_BYTES)).split(end):
        head = part.partition(b"\r\n\r\n")[0].decode("latin-1")
        if parameters(head, FORM_DATA).get("name", "").lower() == "file":
            raise invalid("file", 2, ONE_FILE)


def with_least(blocks: Iterable[bytes], least: int) -> Iterator[bytes]:
    """Yield the blocks. Raises EntityTooSmall if they total fewer than `least` bytes."""
    size = 0
    for block in blocks:
        size += len(block)
        yield block
    if size < least:
        raise S3Error("EntityTooSmall", ProposedSize=size, MinSizeAllowed=least)


def require_fields(fields: Mapping[str, str], *names: str) -> None:
    """Raise InvalidArgument if a field is missing or empty. Fields after the file do not count."""
    for name in names:
        if not fields.get(name.lower()):
            raise invalid(
                name,
                "",
                f"Bucket POST must contain a field named '{name}'.  If it is"
                " specified, please check the order of the fields.",
            )


def authenticate_form(request: Request, fields: Mapping[str, str]) -> None:
    """Verify the signature of a form's policy, if it is signed, and set `request.credential`.

    Raises InvalidArgument or SignatureDoesNotMatch.
    """
    for names in FORM_SIGNATURES:
        if any(name.lower() in fields for name in names[:-1]):
            require_fields(fields, *names)
    policy = fields.get("policy", "")
    token = fields.get("x-amz-security-token", "")
    if scope := fields.get("x-amz-credential"):
        if fields["x-amz-algorithm"] != ALGORITHM:
            raise S3Error("InvalidArgument", f"X-Amz-Algorithm must be {ALGORITHM}.")
        day = fields["x-amz-date"][:8]
        proof = fields["x-amz-signature"]
        access, region = parse_credential(scope, day, "InvalidArgument")
        credential = find_credential(request, access, token)
        expected = signature(signing_key(credential.secret, day, region), policy)
    elif access := fields.get("awsaccesskeyid", ""):  # Signature Version 2, the default of boto3
        credential = find_credential(request, access, token)
        proof = fields["signature"]
        digest = hmac.digest(credential.secret.encode(), policy.encode(), "sha1")
        expected = base64.b64encode(digest).decode()
    else:
        return
    if not credential.accepts(proof, expected):
        raise mismatch(access, policy, proof)
    request.credential = credential


def invalid_policy(text: str) -> S3Error:
    """Return the error for a POST policy that cannot be interpreted."""
    return S3Error("InvalidPolicyDocument", f"Invalid Policy: {text}")


def whole_number(text: str) -> int:
    """Convert a JSON number such as 1e7 to an integer.

    Raises InvalidPolicyDocument for a fraction or Infinity.
    """
    if not float(text).is_integer():
        raise invalid_policy(f"{text} is not a whole number.")
    return int(float(text))


def parse_policy(encoded: str) -> tuple[float, list[Any]]:
    r"""Return a POST policy's expiration, as a Unix time, and its conditions.

    Unlike JSON, a policy may use the escapes \$ and \v, and trailing commas (S3 "POST Policy").
    """
    try:
        text = base64.b64decode(encoded).decode("utf-8-sig")
        text = re.sub(r"\\(.)", lambda found: POLICY_ESCAPES.get(found[1], found[0]), text)
        text = re.sub(r'("(?:[^"\\]|\\.)*"?)|,(?=\s*[\]}])', r"\1", text)
        policy = json.loads(shallow(text), parse_float=whole_number, parse_constant=whole_number)
    except ValueError:
        raise invalid_policy("Invalid JSON.") from None
    if not isinstance(policy, dict) or not isinstance(policy.get("conditions"), list):
        raise invalid_policy("Policy missing conditions.")
    date = str(policy.get("expiration"))
    try:
        return parse_iso_date(date if date.endswith("Z") else ""), policy["conditions"]  # only UTC
    except ValueError:
        raise invalid_policy(f"Invalid 'expiration' value: '{date}'") from None


def parse_condition(item: Any) -> tuple[str, str, str]:
    """Return a condition's operator and operands. {"acl": "a"} means ["eq", "$acl", "a"]."""
    if isinstance(item, dict):
        if len(item) != 1:
            raise invalid_policy(
                "Invalid Simple-Condition: "
                "Simple-Conditions must have exactly one property specified."
            )
        item = ["eq", *map("${}".format, item), *item.values()]
    if not isinstance(item, list) or len(item) != 3 or str(item[0]).lower() not in OPERATORS:
        raise invalid_policy(f"Invalid Condition: {json.dumps(item)}")
    return str(item[0]).lower(), str(item[1]), str(item[2])


def check_policy(fields: Mapping[str, str], now: float) -> tuple[int, int]:
    """Check a form's fields against its policy. Return the file's minimum and maximum size."""
    end, conditions = parse_policy(fields["policy"])
    refused = "Invalid according to Policy"
    if now > end:
        raise S3Error("AccessDenied", f"{refused}: Policy expired.")
    least = 0
    most = MAX_PUT_BYTES
    covered = set(FREE_FIELDS)
    for operator, first, second in map(parse_condition, conditions):
        name = first[1:].lower() if first[:1] == "$" else ""
        covered.add(name)
        text = fields.get(name, "")
        # Only Content-Type is treated as a list. Each of its values must meet the condition.
        texts = re.split(", *", text) if name == "content-type" else [text]
        is_met = text == second if operator == "eq" else all(t.startswith(second) for t in texts)
        if operator == SIZE_RANGE and re.fullmatch(r"-?\d{1,99} -?\d{1,99}", f"{first} {second}"):
            least = max(least, int(first))
            most = min(most, int(second))
        elif operator == SIZE_RANGE or not is_met:
            failed = json.dumps([operator, first, second])
            error = S3Error("AccessDenied", f"{refused}: Policy Condition failed: {failed}")
            # The condition's value may be a session token or an encryption key.
            raise error.because(f"The form's policy does not allow this value of {first}.")
    extra = [name for name in sorted(fields.keys() - covered) if not name.startswith("x-ignore-")]
    if extra:
        raise S3Error("AccessDenied", f"{refused}: Extra input fields: {', '.join(extra)}")
    return least, most


FORM = "form"  # the resource of PostObject's route. find_route never selects it; answer_form does


def form_response(request: Request, fields: Mapping[str, str], written: Response) -> Response:
    """Redirect to success_action_redirect, or return success_action_status (200, 201 or 204)."""
    place = {"Bucket": request.bucket, "Key": request.key, "ETag": written.headers["ETag"]}
    location = f"{request_url(request).rstrip('/')}/{quote(request.key)}"
    target = fields.get("success_action_redirect") or fields.get("redirect", "")
    if re.match("https?://[^/?#]", target, re.IGNORECASE):
        query = "&".join(f"{name.lower()}={quote(text, '')}" for name, text in place.items())
        location = f"{target}{'&' if '?' in target else '?'}{query}"
        response = Response(303)
    elif (status := fields.get("success_action_status")) == "201":
        body = xml(PostResponse=xml(Location=location, **place)).encode()  # as in S3, no namespace
        response = Response(201, {"Content-Type": "application/xml"}, XML_DECLARATION + body)
    else:
        response = Response(200 if status == "200" else 204)
    # Encode line breaks, which a header cannot contain.
    response.headers["Location"] = quote(location, safe="/:?&=%#@+,;!$'()*~[]")
    response.headers |= written.headers
    return response


def put_form_object(store: Store, request: Request) -> Response:
    """PostObject: store the file of a presigned POST, and respond as its fields ask."""
    return form_response(request, request.form or {}, put_object(store, request))


def form_headers(request: Request, fields: Mapping[str, str]) -> dict[str, str]:
    """Return the headers of the PutObject request that is equivalent to a form.

    Most of the request's own headers are left out, because the form's policy does not cover them.
    """
    headers = {name: text for name, text in request.headers.items() if name in ORIGIN_HEADERS}
    for name, text in fields.items():
        if name.startswith("x-amz-meta-") and not TOKEN.fullmatch(name):
            raise S3Error("InvalidArgument", f"{name} is not a valid header name.")
        if name not in ORIGIN_HEADERS:
            headers[name] = CONTROL.sub(" ", text).encode().decode("latin-1")  # as S3 does
    headers |= {"transfer-encoding": "chunked", ACL: fields.get("acl", "private")}
    if "tagging" in fields:
        tree = parse_xml(fields["tagging"].encode(), "Tagging", TAGS_SCHEMA)
        headers[TAGS] = parse_tag_set(tree, MAX_OBJECT_TAGS)
    return headers


def authorize_anonymous_form(store: Store, request: Request, fields: Mapping[str, str]) -> None:
    """Raise AccessDenied before an unsigned form's policy and tags reach a parser.

    If a bucket policy could ask for the tags, the form is authorized only once they are parsed.
    """
    check_key(request.key)
    bucket = existing(store.stat_bucket, request.bucket)
    if not ("tagging" in fields and bucket and "policy" in bucket.settings):
        untagged = {name: text for name, text in fields.items() if name != "tagging"}
        upload = replace(request, headers=form_headers(request, untagged), form=fields)
        authorize(store, upload, "PutObject")


def post_object(
    service: Service, request: Request, fields: Mapping[str, str], file: Iterator[bytes]
) -> Response:
    """Check an authenticated form against its policy, and perform it like any other request."""
    least = 0
    most = MAX_PUT_BYTES
    request.key = fields["key"]
    if request.credential is ANYONE:
        authorize_anonymous_form(service.store, request, fields)
    if "policy" in fields:
        now = request.settings.now(fields.get("x-amz-date", ""))
        least, most = check_policy({**fields, "bucket": request.bucket}, now)
    upload = replace(request, headers=form_headers(request, fields), form=fields)
    upload.steps = steps_for(upload)
    body = Body(BlockReader(with_least(file, least)), None, most)
    if "content-md5" in upload.headers:
        body.expect("MD5", upload.headers["content-md5"])
    try:
        return service.perform(upload, request.settings.api.routes["POST", FORM, frozenset()], body)
    finally:  # the ANSWERED steps see the original request
        request.operation = upload.operation
        request.bucket_info = upload.bucket_info


@when(lambda t: t.method == "POST" and not t.parameters and "authorization" not in t.headers)
def answer_form(service: Service, request: Request) -> Response | None:
    """Answer POST /bucket, whose object key and signature are fields in the body."""
    if request.key or not is_bucket_name(request.bucket):
        return None
    check_host_bucket(service, request)
    fields, file = read_form(request)
    require_fields(fields, "key")
    authenticate_form(request, fields)
    return post_object(service, request, fields, file)
