"""Notification configurations: which events of which keys go to which ARN.

This follows "Event notification types and destinations" and "Configuring event notifications using
object key name filtering" in the S3 user guide."""

import itertools
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple
from urllib.parse import unquote_plus
from xml.etree.ElementTree import Element

from zs3 import S3Error, invalid, parse_xml

from ..server.documents import document_cache
from ..server.policy.statements import as_patterns, matches

MAX_RULES = 100  # S3 "Amazon Simple Storage Service endpoints and quotas"
MAX_FILTER_CHARS = 1024  # S3 "FilterRule"

# The element of a rule -> the element with its ARN, and the service in that ARN.
DESTINATIONS = {
    "QueueConfiguration": ("Queue", "sqs"),
    "TopicConfiguration": ("Topic", "sns"),
    "CloudFunctionConfiguration": ("CloudFunction", "lambda"),
}
S3_EVENTS = {
    "ObjectCreated": ("Put", "Post", "Copy", "CompleteMultipartUpload"),
    "ObjectRemoved": ("Delete", "DeleteMarkerCreated"),
    "LifecycleExpiration": ("Delete", "DeleteMarkerCreated"),
    "ObjectTagging": ("Put", "Delete"),
}
EMULATED_EVENTS = {
    "ObjectRestore": ("Post", "Completed", "Delete"),
    "Replication": (
        "OperationFailedReplication",
        "OperationMissedThreshold",
        "OperationNotTracked",
        "OperationReplicatedAfterThreshold",
    ),
}


def event_names(groups: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the names that select these events, including one with a wildcard for each group."""
    return {f"s3:{group}:{name}" for group, names in groups.items() for name in (*names, "*")}


SENT_EVENTS = event_names(S3_EVENTS) | {"s3:ObjectAcl:Put", "s3:ObjectRetention:Put"}
MINIO_EVENTS = event_names({"ObjectAccessed": ("Get", "Head")})
# S3's name for an event -> MinIO's, by which a rule for MinIO selects it too.
MINIO_NAMES = {
    "LifecycleExpiration:Delete": "ObjectRemoved:Delete",
    "LifecycleExpiration:DeleteMarkerCreated": "ObjectRemoved:DeleteMarkerCreated",
    "ObjectRetention:Put": "ObjectCreated:PutRetention",
    "ObjectTagging:Delete": "ObjectCreated:DeleteTagging",
    "ObjectTagging:Put": "ObjectCreated:PutTagging",
}
# These are about features that only a server for tests pretends to have.
CLOUD_EVENTS = event_names(EMULATED_EVENTS) | {
    "s3:IntelligentTiering",
    "s3:LifecycleTransition",
    "s3:ReducedRedundancyLostObject",
}


class EventRule(NamedTuple):
    """One rule of a configuration. Its events can contain wildcards."""

    id: str
    arn: str
    events: Sequence[str]
    prefix: str = ""
    suffix: str = ""

    @property
    def is_for_minio(self) -> bool:
        """Whether the rule was written for MinIO, which allows more than S3."""
        return self.arn.startswith("arn:minio:")

    def name_of(self, event: str) -> str:
        """Return the name by which the rule selects one of S3's events, or "" if it does not."""
        names = (event, MINIO_NAMES.get(event, event)) if self.is_for_minio else (event,)
        for name in names:
            if any(fnmatchcase(f"s3:{name}", pattern) for pattern in self.events):
                return name
        return ""

    def selects(self, event: str, key: str) -> bool:
        """Return whether the rule applies to an event.

        Filters may be URL-encoded, as in S3. In a rule for MinIO, they may have * and ?."""
        if not self.name_of(event):
            return False
        if self.is_for_minio and matches(key, as_patterns(f"{self.prefix}*{self.suffix}")):
            return True
        return any(
            key.startswith(decode(self.prefix)) and key.endswith(decode(self.suffix))
            for decode in (str, unquote_plus)
        )

    def overlaps(self, other: EventRule) -> bool:
        """Return whether both rules can select the same event of the same key."""
        shares_events = any(
            fnmatchcase(first, second) or fnmatchcase(second, first)
            for first, second in itertools.product(self.events, other.events)
        )
        prefixes = sorted(map(unquote_plus, (self.prefix, other.prefix)), key=len)
        suffixes = sorted(map(unquote_plus, (self.suffix, other.suffix)), key=len)
        return (
            shares_events
            and prefixes[1].startswith(prefixes[0])
            and suffixes[1].endswith(suffixes[0])
        )


def parse_rule(node: Element) -> EventRule:
    """Return the rule in an element of a configuration."""
    filters = {
        rule.findtext("Name", "").lower(): rule.findtext("Value", "")
        for rule in node.iter("FilterRule")
    }
    return EventRule(
        id=node.findtext("Id", ""),
        arn=node.findtext(DESTINATIONS[node.tag][0], ""),
        events=[event.text or "" for event in node.findall("Event")],
        prefix=filters.get("prefix", ""),
        suffix=filters.get("suffix", ""),
    )


@document_cache
def stored_rules(text: str) -> list[EventRule]:
    """Return the rules of a stored configuration. An earlier release may have stored it."""
    return [parse_rule(node) for node in parse_xml(f"<Rules>{text}</Rules>".encode(), "Rules")]


def entry_for(arn: str, entries: Iterable[str]) -> str:
    """Return the entry of --events for an ARN, or "" if there is none.

    An entry that ends with the ARN's name comes first, then the longest."""
    matching = [name for name in entries if fnmatchcase(arn, "arn:*" if name == "aws" else name)]
    return max(matching, key=lambda name: (":" in name and name[-1] != "*", len(name)), default="")


# --- Validation ---


def check_children(node: Element, once: Sequence[str] = (), repeated: Sequence[str] = ()) -> None:
    """Raise MalformedXML if an element has children or text that would be ignored."""
    for name, count in Counter(child.tag for child in node).items():
        if name not in repeated and (name not in once or count > 1):
            problem = "appears more than once" if name in once else "is not allowed"
            raise S3Error("MalformedXML", f"The element {name} {problem} in {node.tag}.")
    texts = [node.text, *(child.tail for child in node)]
    if (once or repeated) and any(text and text.strip() for text in texts):
        raise S3Error("MalformedXML", f"The element {node.tag} must not contain text.")


def check_filter(node: Element) -> None:
    """Validate a Filter element."""
    check_children(node, once=["S3Key"])
    for key in node:
        check_children(key, repeated=["FilterRule"])
    seen = set()
    for rule in node.iter("FilterRule"):
        check_children(rule, once=["Name", "Value"])
        for child in rule:
            check_children(child)
        name = rule.findtext("Name", "")
        value = rule.findtext("Value", "")
        if name.lower() not in ("prefix", "suffix"):
            text = "filter rule name must be either prefix or suffix"
            raise invalid("FilterRule.Name", name, text)
        if name.lower() in seen:
            text = f"Cannot specify more than one {name.lower()} rule in a filter."
            raise invalid("FilterRule.Name", name, text)
        if len(value) > MAX_FILTER_CHARS:
            text = f"Size of filter rule value cannot exceed {MAX_FILTER_CHARS} characters."
            raise invalid("FilterRule.Value", value, text)
        seen.add(name.lower())


def check_rule(node: Element, emulates_cloud: bool) -> EventRule:
    """Validate one element of a configuration, and return its rule."""
    if node.tag not in DESTINATIONS:
        code = "NotImplemented" if node.tag == "EventBridgeConfiguration" else "MalformedXML"
        raise S3Error(code, f"{node.tag} is not supported in a notification configuration.")
    destination, service = DESTINATIONS[node.tag]
    check_children(node, once=["Id", destination, "Filter"], repeated=["Event"])
    for child in node:
        if child.tag == "Filter":
            check_filter(child)
        else:
            check_children(child)
    rule = parse_rule(node)
    for event in rule.events or [""]:
        if event in CLOUD_EVENTS and not emulates_cloud:
            text = f"The event {event} is not supported: zs3 lacks the feature that causes it."
            raise S3Error("NotImplemented", text)
        is_minios = rule.is_for_minio and event in {f"s3:{name}" for name in MINIO_NAMES.values()}
        if not is_minios and event not in SENT_EVENTS | MINIO_EVENTS | CLOUD_EVENTS:
            raise invalid("Event", event, "The event is not supported for notifications")
    if not rule.arn.startswith("arn:") or rule.arn.count(":") < 5:
        raise invalid(destination, rule.arn, "The ARN could not be parsed")
    if not re.fullmatch(rf"arn:[\w-]+:{service}:[\w-]*:[\w-]*:.+", rule.arn):
        raise invalid(destination, rule.arn, "The ARN is not well formed")
    return rule


def check_configuration(tree: Element, emulates_cloud: bool) -> list[EventRule]:
    """Validate a NotificationConfiguration, so that each element takes effect. Return its rules."""
    if len(tree) > MAX_RULES:
        raise S3Error(
            "InvalidArgument", f"A bucket can have at most {MAX_RULES} notification rules."
        )
    rules = [check_rule(node, emulates_cloud) for node in tree]
    check_children(tree, repeated=list(DESTINATIONS))
    return rules


def check_as_s3(rules: Sequence[EventRule]) -> None:
    """Reject what would work in zs3, but what S3 rejects, so that a test fails as AWS would."""
    rules = [rule for rule in rules if not rule.is_for_minio]
    for rule in rules:
        for event in MINIO_EVENTS.intersection(rule.events):
            raise invalid("Event", event, "The event is not supported for notifications")
        if rule.arn.endswith(".fifo"):
            text = "FIFO queues and topics are not supported as notification destinations."
            raise invalid("Destination", rule.arn, text)
    for first, second in itertools.combinations(rules, 2):
        if first.id and first.id == second.id:
            text = "Same ID used for multiple configurations. IDs must be unique."
            raise invalid("Id", first.id, text)
        if first.overlaps(second):
            raise S3Error(
                "InvalidArgument",
                "Configuration is ambiguously defined. Cannot have overlapping suffixes in two"
                " rules if the prefixes are overlapping for the same event type.",
            )
