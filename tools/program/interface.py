"""The documented names that live under tools/. zs3.py forwards them, so `zs3.start` is here.

Shipped code imports each name from the file that defines it instead.
"""

from typing import TYPE_CHECKING, Any

import zs3

from ..server.api import Wrapper, operation_name
from ..server.documents import setting_of, shallow, strict_text
from ..server.features.access_decisions import may
from ..server.features.access_settings import check_public_acl
from ..server.features.amazon_in_tests import (
    OBJECT_WRITES,
    PART_WRITES,
    TRANSITION_CLASSES,
    action_time,
)
from ..server.features.cloud_headers import ENCRYPTION_SCHEMA, STORAGE_CLASSES
from ..server.features.lifecycle_rules import (
    MINIMUM_SIZE,
    TRANSITIONS,
    ExpiryRule,
    midnight_after,
    render_element,
    rules_for,
)
from ..server.features.media_types import object_headers
from ..server.features.public_access import (
    ACL_SCHEMA,
    ALL_USERS,
    BLOCK,
    BUCKET_OWNER_ENFORCED,
    OWNERSHIP,
    OWNERSHIP_HEADER,
    OWNERSHIPS,
    POLICY,
    is_blocked,
)
from ..server.features.websites import WEBSITE, WEBSITE_SCHEMA, is_page, parse_website
from ..server.policy.conditions import OPERATOR, compare
from ..server.policy.evaluation import session_allows
from ..server.policy.parser import (
    is_public,
    parse_bucket_policy,
    validate_policy,
    without_repetition,
)
from ..server.policy.statements import ARN, MAX_POLICY_BYTES, USER_ARN, as_patterns, matches
from ..server.serving.connections import FairConnection
from ..server.serving.other_services import other_error
from ..server.serving.readiness import check_ready
from ..server.serving.status_report import report_disk
from ..server.signing import sign_request
from ..server.stages import BATCHED, DUE, RELOADED, REPORTED, RESET, STARTED
from ..server.storage.clock import CLOCK, DAY_SECONDS, note_time, uptime
from ..server.storage.flushes import sync_together
from ..server.storage.guards import check_data_directory, check_writable
from ..server.storage.queues import ELECTION_SECONDS, Outbox, QueueEntry, shared_value
from ..server.storage.shared_directories import drop_cached_content, other_server_names, renew_lock
from ..server.storage.store import NEEDS
from ..server.storage.versions import Version, Versions, store_of_version, versions_in
from . import current
from .extensions import load_extension
from .options import read_option
from .running_servers import RunningServer, StartOptions, Unverified, start

if TYPE_CHECKING:
    from .current import API, OPTIONS, step

__all__ = [
    "ACL_SCHEMA",
    "ALL_USERS",
    "API",
    "ARN",
    "BATCHED",
    "BLOCK",
    "BUCKET_OWNER_ENFORCED",
    "CLOCK",
    "DAY_SECONDS",
    "DUE",
    "ELECTION_SECONDS",
    "ENCRYPTION_SCHEMA",
    "MAX_POLICY_BYTES",
    "MINIMUM_SIZE",
    "NEEDS",
    "OBJECT_WRITES",
    "OPERATOR",
    "OPTIONS",
    "OWNERSHIP",
    "OWNERSHIPS",
    "OWNERSHIP_HEADER",
    "PART_WRITES",
    "POLICY",
    "RELOADED",
    "REPORTED",
    "RESET",
    "STARTED",
    "STORAGE_CLASSES",
    "TRANSITIONS",
    "TRANSITION_CLASSES",
    "USER_ARN",
    "WEBSITE",
    "WEBSITE_SCHEMA",
    "ExpiryRule",
    "FairConnection",
    "Outbox",
    "QueueEntry",
    "RunningServer",
    "StartOptions",
    "Unverified",
    "Version",
    "Versions",
    "Wrapper",
    "action_time",
    "as_patterns",
    "check_data_directory",
    "check_public_acl",
    "check_ready",
    "check_writable",
    "compare",
    "drop_cached_content",
    "is_blocked",
    "is_page",
    "is_public",
    "load_extension",
    "matches",
    "may",
    "midnight_after",
    "note_time",
    "object_headers",
    "operation_name",
    "other_error",
    "other_server_names",
    "parse_bucket_policy",
    "parse_website",
    "read_option",
    "render_element",
    "renew_lock",
    "report_disk",
    "rules_for",
    "session_allows",
    "setting_of",
    "shallow",
    "shared_value",
    "sign_request",
    "start",
    "step",
    "store_of_version",
    "strict_text",
    "sync_together",
    "uptime",
    "validate_policy",
    "versions_in",
    "without_repetition",
]  # fmt: skip


def attribute(name: str) -> Any:
    """Return an attribute of `zs3` that zs3.py does not define. Raises AttributeError."""
    if name == "__all__":  # for `from zs3 import *`
        return __all__ + [each for each in vars(zs3) if not each.startswith("_")]
    if name not in __all__:
        raise AttributeError(f"module 'zs3' has no attribute {name!r}")
    # The values of API, OPTIONS and step depend on the server that is being configured.
    return globals()[name] if name in globals() else getattr(current, name)
