"""Copy what only a server with extensions can enforce: event rules and quotas."""

import json
import os
import re

import zs3

from ..._remote.event_rules import check_configuration
from ...server.features.lifecycle_rules import render_element
from ...server.storage.store import QUOTA
from ..server.variables import ON_WORDS, WEBHOOK
from ..volume.errors import NotCopied
from ..volume.volume import Volume
from .locks import OBJECT_LOCK
from .transfer import Transfer

MAX_QUOTA_BYTES = 10**15


def has_webhook(arn: str) -> bool:
    """Return whether one of MinIO's variables or ZS3_EVENTS has a URL for an ARN."""
    name = ":".join(arn.split(":")[4:])
    suffix = re.sub("^__$", "", f"_{name.removesuffix(':webhook')}")
    is_defined = zs3.environment(f"{WEBHOOK}_ENDPOINT{suffix}")
    switch = zs3.environment(f"{WEBHOOK}_ENABLE{suffix}") or ""
    is_enabled = zs3.clean_text(switch).lower() in ON_WORDS
    return bool(is_defined and is_enabled) or f":{name}=" in os.environ.get("ZS3_EVENTS", "")


class ServerTransfer(Transfer):
    """The transfer of a first start, which can copy all settings before any object."""

    def __init__(self, volume: Volume, folder: str, keeps_locks: bool) -> None:
        super().__init__(volume, folder, deletes=False)
        self.acl_block = {}  # the directory gets its final name, and so MinIO's rules, later
        self.keeps_locks = keeps_locks
        self.configured: set[str] = set()

    def copy_all_settings(self) -> None:
        """Create all buckets. Raises OSError if the disk is full."""
        for bucket in filter(zs3.is_bucket_name, self.volume.buckets()):
            if not self.volume.is_other_volume(bucket):
                with self.attempt(bucket):
                    self.copy_settings(bucket)

    def copy_settings(self, bucket: str) -> None:
        if bucket not in self.configured:
            super().copy_settings(bucket)
            self.configured.add(bucket)

    def store_setting(self, bucket: str, subresource: str, text: bytes) -> None:
        if subresource == OBJECT_LOCK and not self.keeps_locks:
            raise NotCopied("ZS3_IMPORT_WITHOUT names locks")
        if subresource == "notification":
            self.store_event_rules(bucket, text)
        elif subresource == "quota":
            self.store_quota(bucket, text)
        else:
            super().store_setting(bucket, subresource, text)

    def store_quota(self, bucket: str, text: bytes) -> None:
        """Store a bucket's quota, unless it was cleared. Raises NotCopied."""
        quota = json.loads(text or b"{}")
        size = int(quota.get("size") or quota.get("quota") or 0)
        if size and (quota.get("quotatype") != "hard" or not 0 < size < MAX_QUOTA_BYTES):
            raise NotCopied("only hard quotas below 1 PB are supported")
        self.store.change(bucket, "", QUOTA, str(size or ""))

    def store_event_rules(self, bucket: str, text: bytes) -> None:
        """Store a notification configuration. Raises NotCopied or S3Error."""
        tree = zs3.parse_xml(text, "NotificationConfiguration")
        for rule in check_configuration(tree, emulates_cloud=False):
            if not has_webhook(rule.arn):
                raise NotCopied(f"no {WEBHOOK} variable defines {rule.arn}")
        self.store.change(bucket, "", "notification", "".join(map(render_element, tree)))
