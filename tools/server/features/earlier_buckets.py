"""Protects files that may have come back from an earlier bucket with the same name.

A directory that returns with its stamp gets its whole state back: see storage/removed_buckets.py.
Files that are copied or moved into the new directory bring no stamp, and the owner may have meant
them for the new bucket. So they only keep the restrictions that the new bucket lacks.
"""

from typing import cast

from zs3 import BucketInfo, Files, Request, S3Error, Store, kept_protections, refuse

from ..api import api_of
from ..policy.context import PolicyContext, requested_action
from ..policy.evaluation import Refusal, RequestNames, enforce, evaluate
from ..policy.parser import parse_bucket_policy
from ..policy.statements import Policy
from .public_access import BLOCK, OWNERSHIP, POLICY

DESTRUCTIVE_ACTIONS = ("DeleteObject", "DeleteObjectVersion", "PutObject")
EARLIER = "The file may be from an earlier bucket with this name (see `zs3 status`), whose"


def protect_earlier_file(store: Store, request: Request, action: str) -> BucketInfo:
    """Raise AccessDenied if an earlier bucket's Deny or Object Lock forbids a request.

    Return the bucket, with the earlier limits on public access if they apply to the file.
    """
    # Not from the cache, because the earlier directory can return at any moment.
    info = request.bucket_info = store.stat_bucket(request.bucket)
    kept = kept_protections(cast(Files, store.local_files), request.bucket, request.key)
    if "object-lock" in kept and action in DESTRUCTIVE_ACTIONS:
        refuse(request, action, f"{EARLIER} Object Lock still protects it.")
        raise cast(S3Error, request.refusal)
    if POLICY in kept:
        served = api_of(request.settings).actions
        statements = parse_bucket_policy(kept[POLICY], request.bucket, served=served)

        def denial(names: RequestNames) -> Refusal | None:
            refusal = evaluate([Policy(f"{EARLIER} policy", statements)], names)
            return refusal if refusal and refusal.denial else None

        action = requested_action(store, request, action)
        if enforce(denial, RequestNames.only(PolicyContext(store, request, action, info.settings))):
            raise cast(S3Error, request.refusal)
    limits = {name: kept[name] for name in kept.keys() & {BLOCK, OWNERSHIP}}
    return info._replace(settings={**limits, **info.settings})
