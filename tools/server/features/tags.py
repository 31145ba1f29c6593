"""Validates and stores the tags of buckets and objects, and validates the header x-amz-acl."""

import itertools
import re
from collections.abc import Sequence
from urllib.parse import quote
from xml.etree.ElementTree import Element

from zs3 import (
    ACL,
    ERRORS,
    TAGS,
    Request,
    Response,
    S3Error,
    Service,
    Store,
    authorize,
    check_schema,
    child_texts,
    invalid,
    make_change,
    parse_xml,
    split_query,
    when,
)

from ..api import api_of

ERRORS["InvalidTag"] = (400, "The tag provided was not a valid tag.")


MAX_OBJECT_TAGS = 10  # S3 "Object tagging"
MAX_BUCKET_TAGS = 50  # S3 "Using cost allocation tags"
CANNED_ACLS = (
    "private", "public-read", "public-read-write", "authenticated-read", "aws-exec-read",
    "bucket-owner-read", "bucket-owner-full-control", "log-delivery-write",
)  # fmt: skip
TAGS_SCHEMA = {"Tagging": "TagSet?", "TagSet": "Tag*", "Tags": "Tag*", "Tag": "Key? Value?"}
TAG_TEXT = re.compile(r"[\w\s+\-=.:/@]*")  # S3 "Object tagging"


def encode_tags(tags: Sequence[tuple[str, str]], most: int) -> str:
    """Validate tags and format them as in x-amz-tagging: `a=1&b=2`.

    Raises InvalidTag, or BadRequest for more than `most` tags.
    """
    if len(tags) > most:
        kind = "Object tags" if most == MAX_OBJECT_TAGS else "Bucket tag count"
        raise S3Error("BadRequest", f"{kind} cannot be greater than {most}")
    if len(dict(tags)) < len(tags):
        raise S3Error("InvalidTag", "Cannot provide multiple Tags with the same key")
    for key, value in tags:
        for name, text, most_chars in ("TagKey", key, 128), ("TagValue", value, 256):
            if len(text) > most_chars:
                message = f"The {name} you have provided is too long, max {most_chars}"
                raise S3Error("InvalidTag", message, **{"TagKey": key, name: text})
        if not key or not TAG_TEXT.fullmatch(key) or key.startswith("aws:"):
            raise S3Error("InvalidTag", "The TagKey you have provided is invalid", TagKey=key)
        if not TAG_TEXT.fullmatch(value):
            text = "The TagValue you have provided is invalid"
            raise S3Error("InvalidTag", text, TagKey=key, TagValue=value)
    return "&".join(f"{quote(key, '')}={quote(value, '')}" for key, value in tags)


def parse_tags(tree: Element, most: int) -> str:
    """Return the tags in an XML document as encode_tags formats them.

    Raises MalformedXML, and the errors of encode_tags.
    """
    found = [child_texts(tag) for tag in tree.iter("Tag")]
    return encode_tags([(tag.get("Key", ""), tag.get("Value", "")) for tag in found], most)


def parse_tag_set(tree: Element, most: int) -> str:
    """Like parse_tags, for a Tagging or Tags element, which may contain nothing but tags."""
    check_schema(tree, TAGS_SCHEMA)
    return parse_tags(tree, most)


def parse_tag_header(text: str) -> str:
    """Validate x-amz-tagging and return it in one canonical form. Raises InvalidArgument."""
    tags = split_query(text)
    if len(dict(tags)) < len(tags) or not all(map(TAG_TEXT.fullmatch, itertools.chain(*tags))):
        raise invalid(
            TAGS,
            text,
            f"The header '{TAGS}' shall be encoded as UTF-8 then"
            " URLEncoded URL query parameters without tag name duplicates.",
        )
    return encode_tags(tags, MAX_OBJECT_TAGS)


@when(lambda t: t.method not in ("GET", "HEAD") and (TAGS in t.headers or ACL in t.headers))
def check_headers(service: Service, request: Request) -> None:
    """Validate the x-amz-acl and x-amz-tagging headers of a write.

    Raises InvalidArgument, AccessControlListNotSupported, and the errors of API.acl_checks and
    encode_tags.
    """
    acl = request.header(ACL) or "private"
    if acl not in CANNED_ACLS:
        raise invalid(ACL, acl)
    if not (check_acl := api_of(request.settings).acl_checks.get(acl)):
        raise S3Error("AccessControlListNotSupported", f"{ACL}: {acl} is not supported.")
    check_acl(service.store, request)
    if text := request.header(TAGS):
        authorize(service.store, request, "PutObjectTagging")
        request.headers[TAGS] = parse_tag_header(text)


def change_tagging(store: Store, request: Request) -> Response:
    """PUT or DELETE ?tagging: replace or remove the tags of a bucket or object.

    Raises MalformedXML, and the errors of encode_tags.
    """
    tags = ""
    if request.method == "PUT":
        tree = parse_xml(request.body.read_all(), "Tagging", TAGS_SCHEMA)
        tags = parse_tag_set(tree, MAX_OBJECT_TAGS if request.key else MAX_BUCKET_TAGS)
        request.headers[TAGS] = tags  # for the conditions of bucket policies
        authorize(store, request, "PutObjectTagging" if request.key else "PutBucketTagging")
    make_change(request, store.change, TAGS, tags)
    # S3 returns 204 for PutBucketTagging. minio-js treats that as an error, because MinIO returns
    # 200.
    has_200 = request.key or "minio-js" in request.header("user-agent")
    return Response(200 if request.method == "PUT" and has_200 else 204)
