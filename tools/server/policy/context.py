"""What a policy can know about a request, and whether a statement applies to it."""

import contextlib
import functools
import math
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta

from zs3 import (
    ACL,
    ANYONE,
    COPY,
    LOST_RECORD,
    TAGS,
    VERSIONING,
    ObjectInfo,
    Request,
    S3Error,
    Store,
    copy_source,
    find_upload,
    iso_date,
    parse_amz_date,
    split_query,
)

from ..storage.versions import is_the_object, state_of, store_of_version
from .actions import VERSION_ALIASES, is_on_object, version_action
from .addresses import client_address, is_address_unknown, is_secure
from .conditions import (
    CONDITION_KEYS,
    LISTINGS,
    LITERAL_VARIABLES,
    LOCK_MODE,
    SECURE,
    SENT_TAG,
    STORED_TAG,
    VARIABLE,
    compare,
    condition_key,
    to_number,
)
from .statements import (
    MAX_VARIABLE_CHARS,
    USER_ARN,
    Policy,
    Statement,
    as_patterns,
    matches,
    unescaped,
)

NO_OBJECT: Mapping[str, str] = {}  # the stored headers of a missing object; compare with `is`


def passes(operator: str, found: str | None, values: Sequence[str]) -> bool:
    """Return whether a value, or None, meets a condition. (IAM "Condition operators")"""
    if operator == "Null":
        return values == ["true" if found is None else "false"]
    if found is None:
        return "Not" in operator or "IfExists" in operator
    return any(compare(operator, found, wanted) for wanted in values) != ("Not" in operator)


def requested_action(store: Store, request: Request, action: str) -> str:
    """Return the action that a request needs. With a version ID, GetObject is GetObjectVersion.

    In a bucket that has never had versioning, the version "null" is simply the object.
    """
    version = request.query.get("versionId")
    if version and not is_the_object(version, state_of(store, request.bucket)):
        return version_action(action)
    return action


class PolicyContext:
    """One name of a request: an action and a resource, with the facts that conditions can test."""

    depends_on_object = False  # the object's tags or ACL had a say
    unknown_keys: frozenset[str] = frozenset()  # the conditions on these could not be tested
    stands_for = ""  # the action that the client asked for, if this dialect has no name for it

    def __init__(
        self, store: Store, request: Request, action: str, settings: Mapping[str, str]
    ) -> None:
        self.store = store
        self.request = request
        self.action = action
        self.settings = settings  # the bucket's configuration
        # For a service account, this is the access key of the user that it belongs to.
        self.user: str = getattr(request.credential, "owner", request.credential.access)
        self.principals = {"*", request.credential.access, self.user}  # that name this client
        self.variable_chars = 0  # how much text has replaced policy variables so far

    @functools.cached_property
    def stored(self) -> Mapping[str, str]:
        """The stored headers of the object or version, or NO_OBJECT."""
        request = self.request
        try:
            store = store_of_version(self.store, request)
            return store.stat_object(request.bucket, request.key).headers if request.key else {}
        except S3Error as error:
            if error.status >= 500:
                raise
            return NO_OBJECT

    @functools.cached_property
    def sent(self) -> Mapping[str, str]:
        """The headers that describe the new object. A multipart upload got them at its start."""
        request = self.request
        if self.action == "PutObject" and request.query.get("uploadId"):
            upload = find_upload(self.store, request.bucket, request.query["uploadId"])
            return upload.headers if upload else {}
        return request.headers

    @property
    def is_copy(self) -> bool:
        """Whether the request names the source of a copy, as find_route decides it."""
        return self.request.method == "PUT" and COPY in self.request.headers

    def has_key(self, key: str) -> bool:
        """Return whether a condition key exists for this action."""
        return CONDITION_KEYS[condition_key(key)].is_for(self.action)

    def value(self, key: str, unsent: str | None) -> str | None:
        """Return a condition key's value, or None. A listing's missing parameter is `unsent`."""
        if not self.has_key(key):
            return None
        row = CONDITION_KEYS[condition_key(key)]
        if row.source == "parameter":
            return self.request.query.get(row.name, unsent if self.action in LISTINGS else None)
        if row.source == "header":
            return self.request.header(row.name) or None
        if row.source == "upload header":
            return self.sent.get(row.name) or None
        if row.source == "stored tags":
            self.depends_on_object = True
            return self.tag(self.stored, key.partition("/")[2])
        if row.source == "sent tags":
            return self.tag(self.sent, key.partition("/")[2])
        if row.source == "retention":
            return self.retention().get(row.name)
        return self.derived_value(key)

    def retention(self) -> dict[str, str]:
        """Return the Object Lock retention that the client asks for. A started day counts."""
        mode, _, until = self.sent.get(LOCK_MODE, "").partition(" ")  # as an upload stores them
        if self.sent is self.request.headers:  # without a date, it is the bucket's default
            until = self.request.header("x-amz-object-lock-retain-until-date")
        days = until
        with contextlib.suppress(ValueError, OverflowError):  # compare() rejects a malformed date
            seconds = to_number(until) - self.request.settings.now()
            days = str(math.ceil(timedelta(seconds=seconds) / timedelta(days=1)))
        return {"mode": mode, "until": until, "days": days} if until else {}

    def tag(self, headers: Mapping[str, str], name: str) -> str | None:
        """Return the value of a tag in an object's headers, or None."""
        if self.is_copy and COPY in headers and headers.get("x-amz-tagging-directive") != "REPLACE":
            return None  # the copy gets the tags of its source
        return dict(split_query(headers.get(TAGS, ""))).get(name)

    def derived_value(self, key: str) -> str | None:
        """Return the value of a condition key that is not simply a header or a parameter."""
        request = self.request
        user = self.user
        now = int(request.settings.now())
        if key == "aws:sourceip":
            return client_address(request)
        if key == "s3:signatureage":
            return self.signature_age()
        if key == f"s3:{COPY}":  # a client can encode the same source in several ways
            return "/".join(copy_source(request)[:2]) if self.is_copy else None
        if key == SECURE:
            return "true" if is_secure(request) else "false"
        is_preparation = "uploads" in request.query or "partNumber" in request.query
        return {
            "aws:currenttime": iso_date(now),
            "aws:epochtime": str(now),
            "aws:principalarn": USER_ARN + user if user else None,
            "aws:userid": user or "anonymous",
            "aws:username": user or None,
            "s3:objectcreationoperation": "false" if is_preparation else "true",
        }[key]

    def signature_age(self) -> str | None:
        """Return the age of a presigned URL or POST in milliseconds, or None for other requests.

        Signature Version 2 has no date, so it counts as older than any limit.
        """
        request = self.request
        if request.credential is ANYONE:
            return None
        if request.form is not None:
            date = request.form["x-amz-date"] if request.form.get("x-amz-credential") else ""
        elif request.header("authorization"):
            return None
        else:
            date = request.auth.amz_date if request.auth else ""
        now = request.settings.now(date)
        return str(max(int((now - (parse_amz_date(date) if date else 0)) * 1000), 0))

    def resolve(self, statement: Statement, patterns: list[str]) -> list[str]:
        """Replace the variables in a statement's patterns. Omit a pattern that lacks a value."""
        if not statement.has_variables:
            return patterns

        def replacement(found: re.Match[str]) -> str:
            name = unescaped(found[1]).strip()
            value = name if name in LITERAL_VARIABLES else None
            if row := condition_key(name):
                value = self.value(row + name[len(row) :], None)
            if value is None and found[2] is None:
                raise KeyError(name)
            self.variable_chars += len(value or "")
            if self.variable_chars > MAX_VARIABLE_CHARS:
                limit = f"at most {MAX_VARIABLE_CHARS} characters in total"
                raise S3Error("AccessDenied", f"The policy's variables are too long: {limit}.")
            return as_patterns(unescaped(found[2]) if value is None else value, r"[\[*?]")[0]

        resolved = []
        for pattern in patterns:
            with contextlib.suppress(KeyError):  # as in IAM, such a pattern matches nothing
                resolved.append(VARIABLE.sub(replacement, pattern))
        return resolved

    def holds(self, operator: str, key: str, values: Sequence[str]) -> bool:
        """Return whether the request meets a condition."""
        return passes(operator, self.value(key, None if operator == "Null" else ""), values)

    def is_unread(self, key: str) -> bool:
        """Return whether a condition key's value is in the body. The operation then asks again."""
        request = self.request
        row = condition_key(key)
        if request.method != "PUT":
            return False
        if row == SENT_TAG:
            return "tagging" in request.query and TAGS not in request.headers
        if CONDITION_KEYS[row].source == "retention":
            return "retention" in request.query and LOCK_MODE not in request.headers
        return row == "s3:x-amz-acl" and "acl" in request.query and ACL not in request.headers

    def is_unknown(self, key: str) -> bool:
        """Return whether a proxy hides a condition key's value, which counts against access."""
        if key == SECURE:
            return is_secure(self.request) is None
        return key == "aws:sourceip" and is_address_unknown(self.request)

    @property
    def is_batch(self) -> bool:
        """Whether this is DeleteObjects as a whole. Each of its keys is authorized later."""
        return self.action == "DeleteObject" and not self.request.key

    def candidates(self, policy: Policy) -> Sequence[Statement]:
        """Return statements that include all those for which has_action is true."""
        return policy.statements

    def has_action(self, statement: Statement) -> bool:
        """Return whether a statement is about this action."""
        # In a bucket that has never had versioning, the object is also the version "null". So a
        # Deny of DeleteObjectVersion forbids deleting it. (S3 DeleteObject, "Permissions")
        is_denial = self.action == "DeleteObject" and statement.effect == "Deny"
        denies_null = is_denial and VERSIONING not in self.settings
        is_version = self.request.query.get("versionId") or denies_null
        return statement.is_about(self.action) or (
            bool(self.is_batch or (is_version and not statement.not_action))
            and statement.is_about(VERSION_ALIASES.get(self.action) or version_action(self.action))
        )

    def has_resource(self, patterns: Sequence[str]) -> bool:
        """Return whether any pattern matches the action's resource: BUCKET or BUCKET/KEY."""
        key = f"/{self.request.key}" if is_on_object(self.action) else ""
        return matches(self.request.bucket + key, patterns)

    def concerns(self, statement: Statement) -> bool:
        """Return whether a statement's principal and action match."""
        return not self.principals.isdisjoint(statement.principals) and self.has_action(statement)

    def covers(self, statement: Statement) -> bool:
        """Return whether a statement's Resource or NotResource matches."""
        patterns = self.resolve(statement, statement.resources)
        return self.has_resource(patterns) != statement.not_resource

    def applies(self, statement: Statement) -> bool:
        """Return whether a statement's principal, action, resource and conditions all match."""
        if not self.concerns(statement):
            return False
        if self.is_batch:
            return self.admits_batch(statement)
        is_covered = self.covers(statement)
        return is_covered and (not statement.conditions or self.meets_conditions(statement))

    def admits_batch(self, statement: Statement) -> bool:
        """Return whether a statement may let the client delete some keys of DeleteObjects."""
        return statement.effect == "Allow"

    def meets_conditions(self, statement: Statement) -> bool:
        """Return whether the request meets all conditions of a statement."""
        return all(self.meets(statement, *condition) for condition in statement.conditions)

    def meets(self, statement: Statement, operator: str, key: str, values: list[str]) -> bool:
        """Return whether the request meets one of a statement's conditions."""
        if self.is_unread(key):
            return statement.effect == "Allow"
        if condition_key(key) == STORED_TAG:
            self.depends_on_object = True
            if LOST_RECORD in self.stored:
                return statement.effect == "Deny"  # the tags are unknown, so assume the worst
        if self.is_unknown(key):
            self.unknown_keys |= {key}
            return statement.effect == "Deny"
        return self.holds(operator, key, self.resolve(statement, values))

    def cause(self, policy: Policy, denial: Statement | None) -> str:
        """Return the sentences that tell the client why a policy refuses this name."""
        action = self.stands_for or self.action
        if denial:
            return f"{policy.title} denies s3:{action}. See {denial.label}."
        return f"{policy.title} does not allow s3:{action}."

    def check_again(self, is_allowed: Callable[[], bool]) -> None:
        """If a decision read the object's metadata, repeat it for the object that gets opened.

        Another client may replace the object in between.
        """
        if "stored" not in vars(self):
            return
        earlier = self.request.check_found

        def check_found(info: ObjectInfo) -> None:
            if earlier:
                earlier(info)
            self.stored = info.headers
            if not is_allowed():
                raise S3Error("AccessDenied").because("The object's new tags or ACL deny access.")

        self.request.check_found = check_found
