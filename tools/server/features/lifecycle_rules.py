"""Lifecycle rules: their documents, and the dates on which they let objects expire."""

import contextlib
import itertools
import math
import secrets
from typing import Any, NamedTuple
from urllib.parse import quote
from xml.etree.ElementTree import Element

from zs3 import (
    LOST_RECORD,
    S3_NAMESPACE,
    TAGS,
    BucketInfo,
    ObjectInfo,
    Request,
    Response,
    S3Error,
    Schema,
    Service,
    Store,
    Traits,
    Xml,
    check_schema,
    get_bucket_configuration,
    http_date,
    make_change,
    parse_integer,
    parse_xml,
    requested_upload,
    split_query,
    when,
    xml,
)

from ..api import api_of
from ..dates import parse_iso_date
from ..documents import document_cache
from ..storage.clock import CLOCK, DAY_SECONDS
from ..storage.store import missing_extension
from ..storage.versions import Version
from .cloud_headers import STORAGE_CLASSES
from .tags import MAX_OBJECT_TAGS, parse_tags

MAX_LIFECYCLE_RULES = 1000  # S3 "Lifecycle configuration elements"
MAX_RULE_ID_CHARS = 255  # S3 "LifecycleRule"
RULES_SECONDS = 60.0  # how often the lifecycle rules of all buckets are read
MAX_SWEEP_SECONDS = 3600.0  # after this long, another process takes over an unfinished sweep
MAX_REPORTED_DAYS = 3650  # how far back the status looks for the last sweep
SIZES = ("ObjectSizeGreaterThan", "ObjectSizeLessThan")
LIFECYCLE_ELEMENTS: Schema = {
    "LifecycleConfiguration": "Rule*",
    "Rule": "ID? Status? Prefix? Filter? Expiration? AbortIncompleteMultipartUpload?"
    " NoncurrentVersionExpiration? Transition* NoncurrentVersionTransition*",
    "Filter": "And? Prefix? Tag* ObjectSizeGreaterThan? ObjectSizeLessThan?",
    "And": "Prefix? Tag* ObjectSizeGreaterThan? ObjectSizeLessThan?",
    "Tag": "Key? Value?",
    "Expiration": "Days? Date? ExpiredObjectDeleteMarker?",
    "AbortIncompleteMultipartUpload": "DaysAfterInitiation?",
    "NoncurrentVersionExpiration": "NoncurrentDays? NewerNoncurrentVersions?",
    "Transition": "Days? Date? StorageClass?",
    "NoncurrentVersionTransition": "NoncurrentDays? NewerNoncurrentVersions? StorageClass?",
}
# Earlier releases stored lifecycle rules that do not meet these additional requirements.
NEW_LIFECYCLE_ELEMENTS: Schema = {
    **LIFECYCLE_ELEMENTS,
    "NoncurrentVersionExpiration": "NoncurrentDays NewerNoncurrentVersions?",
    "ExpiredObjectDeleteMarker": ("true", "false"),
}
TRANSITIONS = ("Transition", "NoncurrentVersionTransition")  # these have no effect
# A header that is also stored as a bucket setting. It has no effect, but Terraform needs it.
MINIMUM_SIZE = "x-amz-transition-default-minimum-object-size"
MINIMUM_SIZES = ("all_storage_classes_128K", "varies_by_storage_class")
# A stored header for a file that another program wrote: its ETag, and when a sweep first found it.
# The file's own date can be older than the object, for example after `cp -p`.
FOUND = "zs3-found"


class ExpiryRule(NamedTuple):
    """A lifecycle rule. An action that the rule lacks has 0 days, or an infinite date."""

    id: str
    prefix: str
    tags: frozenset[tuple[str, str]]
    above: float  # ObjectSizeGreaterThan, in bytes
    below: float  # ObjectSizeLessThan, in bytes
    days: int
    date: float  # a Unix time
    abort_days: int  # for incomplete multipart uploads
    noncurrent_days: int  # counted from when a version was replaced or deleted
    newer_versions: int  # how many noncurrent versions to keep regardless of age
    drops_markers: bool  # whether to remove a delete marker once its key has no other versions


def parse_midnight(text: str) -> float:
    """Parse a lifecycle rule's Date into a Unix time. Raises InvalidArgument."""
    with contextlib.suppress(ValueError):  # not a date
        if (date := parse_iso_date(text) // 1) % DAY_SECONDS == 0:
            return date
    raise S3Error("InvalidArgument", "'Date' must be at midnight GMT", ArgumentValue=text)


def parse_expiry_rule(node: Element) -> ExpiryRule:
    """Parse a lifecycle rule that matches LIFECYCLE_ELEMENTS.

    Raises MalformedXML, InvalidArgument or InvalidRequest.
    """
    texts = {
        leaf.tag: leaf.text or ""
        for child in node
        if child.tag not in TRANSITIONS
        for leaf in child.iter()
        if not len(leaf)
    }
    filters = [child for child in node if child.tag in ("Prefix", "Filter")]
    drops_markers = texts.get("ExpiredObjectDeleteMarker") == "true"
    if (
        len(filters) != 1
        or len(filters[0]) > 1
        or "And" in texts  # an empty And element
        or len(texts.keys() & {"Days", "Date"}) + drops_markers > 1
        or texts.get("Status") not in ("Enabled", "Disabled")
    ):
        raise S3Error(
            "MalformedXML",
            "A lifecycle rule needs a Status of Enabled or Disabled, a Filter with one element"
            " (use And to combine several), and an Expiration with either Days or Date.",
        )

    def number(name: str, low: int, default: float) -> Any:
        high = 2**63 - 1 if name in SIZES else 2**31 - 1
        return parse_integer(texts[name], name, low, high) if name in texts else default

    rule = ExpiryRule(
        texts.get("ID", ""),
        texts.get("Prefix", ""),
        frozenset(split_query(parse_tags(node, MAX_OBJECT_TAGS))),
        number(SIZES[0], 0, -1),
        number(SIZES[1], 1, math.inf),
        number("Days", 1, 0),
        parse_midnight(texts["Date"]) if "Date" in texts else math.inf,
        number("DaysAfterInitiation", 1, 0),
        number("NoncurrentDays", 1, 0),
        number("NewerNoncurrentVersions", 1, 0),
        drops_markers,
    )
    if not (
        rule.days
        or rule.abort_days
        or "Date" in texts
        or rule.noncurrent_days
        or drops_markers
        or any(child.tag in TRANSITIONS for child in node)
    ):
        raise S3Error("InvalidRequest", "At least one action needs to be specified in a rule")
    if (rule.abort_days or drops_markers) and (rule.tags or not texts.keys().isdisjoint(SIZES)):
        name = "AbortIncompleteMultipartUpload" if rule.abort_days else "ExpiredObjectDeleteMarker"
        raise S3Error("InvalidRequest", f"{name} cannot be specified with tags or sizes")
    return rule


@document_cache
def parse_lifecycle(text: str) -> tuple[ExpiryRule, ...]:
    """Return the enabled rules of a LifecycleConfiguration.

    Raises the errors of parse_expiry_rule.
    """
    tree = parse_xml(text.encode(), "LifecycleConfiguration")
    if not 1 <= len(tree) <= MAX_LIFECYCLE_RULES:
        raise S3Error("InvalidRequest", f"There must be 1 to {MAX_LIFECYCLE_RULES} lifecycle rules")
    check_schema(tree, LIFECYCLE_ELEMENTS)  # ignoring a misplaced Prefix would expire all objects
    rules = tuple(map(parse_expiry_rule, tree))
    names = {rule.id for rule in rules}
    if len(names) < len(rules) or max(map(len, names)) > MAX_RULE_ID_CHARS:
        text = f"Lifecycle rule IDs must be unique and at most {MAX_RULE_ID_CHARS} characters long"
        raise S3Error("InvalidArgument", text)
    return tuple(itertools.compress(rules, (node.findtext("Status") == "Enabled" for node in tree)))


def rules_of(bucket: BucketInfo) -> tuple[ExpiryRule, ...]:
    """Return a bucket's enabled lifecycle rules."""
    text = bucket.settings.get("lifecycle")
    return parse_lifecycle(text) if text else ()


def swept_bucket(sweep: Request) -> BucketInfo:
    """Return the current state of the bucket that is being swept.

    If the bucket needs an extension that is not loaded, it is returned without rules.
    """
    bucket = sweep.store.stat_bucket(sweep.bucket)
    is_served = not missing_extension(bucket, api_of(sweep.settings).extensions)
    return bucket if is_served else bucket._replace(settings={})


def render_element(node: Element) -> Xml:
    """Render an element as XML, without attributes."""
    content = Xml("".join(map(render_element, node))) if len(node) else node.text or ""
    return xml(**{node.tag: content})


def check_transitions(tree: Element, is_accepted: bool) -> None:
    """Raise NotImplemented for a transition, unless transitions are accepted and ignored.

    Raises MalformedXML for an unknown storage class.
    """
    for node in itertools.chain(*map(tree.iter, TRANSITIONS)):
        if not is_accepted:
            raise S3Error(
                "NotImplemented",
                f"{node.tag} is not supported, because there is only one storage class. "
                "With --cloud-headers, it is accepted but has no effect.",
            )
        if node.findtext("StorageClass") not in STORAGE_CLASSES:
            raise S3Error("MalformedXML", f"{node.tag} needs a StorageClass.")


def get_bucket_lifecycle(store: Store, request: Request) -> Response:
    """GET ?lifecycle. Raises NoSuchLifecycleConfiguration."""
    response = get_bucket_configuration(store, request)
    settings = store.stat_bucket(request.bucket).settings
    response.headers[MINIMUM_SIZE] = settings.get(MINIMUM_SIZE, MINIMUM_SIZES[0])
    return response


def change_lifecycle(store: Store, request: Request) -> Response:
    """PUT and DELETE ?lifecycle. As in S3, a lifecycle rule without an ID is given one."""
    old_size = store.stat_bucket(request.bucket).settings.get(MINIMUM_SIZE, MINIMUM_SIZES[0])
    text = ""
    size = request.header(MINIMUM_SIZE) or MINIMUM_SIZES[0]
    if size not in MINIMUM_SIZES:
        raise S3Error("InvalidArgument", ArgumentName=MINIMUM_SIZE)
    if request.method == "PUT":
        tree = parse_xml(request.body.read_all(), "LifecycleConfiguration", NEW_LIFECYCLE_ELEMENTS)
        check_transitions(tree, request.settings.cloud_headers)
        for rule in tree:
            if rule.find("ID") is None:
                rule.insert(0, Element("ID"))
                rule[0].text = secrets.token_hex(16)
        text = f"<{tree.tag}{S3_NAMESPACE}>{''.join(map(render_element, tree))}</{tree.tag}>"
        parse_lifecycle(text)  # validates the rules
    make_change(request, store.change, "lifecycle", text)
    if size != old_size:
        store.change(request.bucket, "", MINIMUM_SIZE, size)
    return Response(200, {MINIMUM_SIZE: size}) if text else Response(204)


def midnight_after(start: float, days: int) -> float:
    """Return the first midnight (UTC) after `days` days, as S3 rounds, or infinity for 0 days."""
    is_known = days and start < math.inf
    return (start // DAY_SECONDS + days + 1) * DAY_SECONDS if is_known else math.inf


def age_start(bucket: BucketInfo, info: ObjectInfo) -> float:
    """Return the time from which an object's age is counted.

    It is never before the bucket's creation, because the object's date can come from a copied file
    or a wrong clock. It is infinite for another program's file that no sweep has found yet.
    """
    start = max(info.modified, bucket.created)
    if info.is_foreign:
        etag, _, found = info.headers.get(FOUND, "").partition(" ")
        start = max(start, float(found)) if etag == info.etag else math.inf
    return start


def rules_for(bucket: BucketInfo, info: ObjectInfo) -> list[ExpiryRule]:
    """Return the lifecycle rules that apply to an object: none if its metadata is damaged."""
    if LOST_RECORD in info.headers:
        return []
    tags = split_query(info.headers.get(TAGS, ""))
    return [
        rule
        for rule in rules_of(bucket)
        if info.key.startswith(rule.prefix)
        and rule.above < info.size < rule.below
        and rule.tags.issubset(tags)
    ]


def expiry(bucket: BucketInfo, info: ObjectInfo, is_upload: bool = False) -> tuple[float, str]:
    """Return when an object or incomplete upload expires (infinity if never), and the rule's ID."""
    start = age_start(bucket, info)
    date, name = min(
        (
            (midnight_after(start, rule.abort_days), rule.id)
            if is_upload
            else (min(midnight_after(start, rule.days), rule.date), rule.id)
            for rule in rules_for(bucket, info)
        ),
        default=(math.inf, ""),
        key=lambda found: found[0],
    )
    return date + CLOCK.delay(start), name


def noncurrent_expiry(bucket: BucketInfo, version: Version, newer: int) -> float:
    """Return when a noncurrent version expires (infinity if never), if `newer` others are newer."""
    days = [
        rule.noncurrent_days
        for rule in rules_for(bucket, version.info)
        if rule.noncurrent_days and newer >= rule.newer_versions
    ]
    return midnight_after(version.since, min(days, default=0)) + CLOCK.delay(version.since)


def show_expiry(request: Request, info: ObjectInfo, headers: dict[str, str]) -> None:
    """Add x-amz-expiration to the headers of an object."""
    bucket = request.bucket_info
    if not bucket or "lifecycle" not in bucket.settings or "versionId" in request.query:
        return  # noncurrent versions expire by other rules
    date, rule = expiry(bucket, info)
    if date < math.inf:
        text = f'expiry-date="{http_date(int(date))}", rule-id="{quote(rule, "")}"'
        headers["x-amz-expiration"] = text


def returns_expiry(traits: Traits) -> bool:
    """Return whether a request writes an object or concerns a multipart upload."""
    is_write = traits.method in ("PUT", "POST") or "uploadId" in traits.parameters
    others = {*traits.parameters} - {"uploadId", "uploads"}
    return is_write and traits.settings.api.subresources.isdisjoint(others)


@when(returns_expiry)
def show_new_expiry(service: Service, request: Request, response: Response) -> None:
    """Add x-amz-expiration to the response to a write, or x-amz-abort-date for an upload."""
    bucket = request.bucket_info
    if not bucket or "lifecycle" not in bucket.settings or not request.key or response.error:
        return
    with contextlib.suppress(S3Error, OSError):  # the write has succeeded
        began = request.settings.now()
        if request.method == "GET":
            began = requested_upload(service.store, request).record.modified
        elif "uploads" not in request.query:
            info = service.store.stat_object(request.bucket, request.key)
            return show_expiry(request, info, response.headers)
        date, rule = expiry(bucket, ObjectInfo(request.key, 0, "", began), True)
        if date < math.inf:
            response.headers["x-amz-abort-date"] = http_date(int(date))
            response.headers["x-amz-abort-rule-id"] = quote(rule, "")
