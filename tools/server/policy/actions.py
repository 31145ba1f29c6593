"""The actions that policies can name, and which of them concern objects or versions."""

import re

from zs3 import BUCKET, OBJECT

# --- Actions (S3 "Required permissions for Amazon S3 API operations") ---

# An action -> the action that a request with a version ID needs instead.
VERSION_ACTIONS = {
    "DeleteObject": "DeleteObjectVersion",
    "DeleteObjectTagging": "DeleteObjectVersionTagging",
    "GetObject": "GetObjectVersion",
    "GetObjectAcl": "GetObjectVersionAcl",
    "GetObjectAttributes": "GetObjectVersionAttributes",
    "GetObjectTagging": "GetObjectVersionTagging",
    "ListObjectAnnotations": "ListObjectVersionAnnotations",
    "PutObjectAcl": "PutObjectVersionAcl",
    "PutObjectTagging": "PutObjectVersionTagging",
}
PLAIN_ACTIONS = {on_version: action for action, on_version in VERSION_ACTIONS.items()}
# An action -> a second name of a request with a version ID. S3 lacks these names, but earlier
# releases matched them, so a stored policy may rely on them.
VERSION_ALIASES = {
    "GetObjectLegalHold": "GetObjectVersionLegalHold",
    "GetObjectRetention": "GetObjectVersionRetention",
    "PutObjectLegalHold": "PutObjectVersionLegalHold",
    "PutObjectRetention": "PutObjectVersionRetention",
    "RestoreObject": "RestoreObjectVersion",
}
# An action -> the kind of its resource. No route needs some of these actions, but policies that
# were written for AWS name them.
ACTIONS = dict.fromkeys((
    "AllowVendedLogDeliveryForResource", "CreateBucket", "CreateBucketMetadataTableConfiguration",
    "DeleteBucket", "DeleteBucketMetadataTableConfiguration", "DeleteBucketPolicy",
    "DeleteBucketWebsite", "GetAccelerateConfiguration", "GetAnalyticsConfiguration",
    "GetBucketAbac", "GetBucketAcl", "GetBucketCORS", "GetBucketDefaultStorageClass",
    "GetBucketLocation", "GetBucketLogging", "GetBucketMetadataTableConfiguration",
    "GetBucketNotification",
    "GetBucketObjectLockConfiguration", "GetBucketOwnershipControls", "GetBucketPolicy",
    "GetBucketPolicyStatus", "GetBucketPublicAccessBlock", "GetBucketRequestPayment",
    "GetBucketTagging", "GetBucketVersioning", "GetBucketWebsite", "GetEncryptionConfiguration",
    "GetIntelligentTieringConfiguration", "GetInventoryConfiguration", "GetLifecycleConfiguration",
    "GetMetricsConfiguration", "GetReplicationConfiguration", "ListAllMyBuckets", "ListBucket",
    "ListBucketMultipartUploads", "ListBucketVersions", "ListTagsForResource", "PauseReplication",
    "PutAccelerateConfiguration", "PutAnalyticsConfiguration", "PutBucketAbac", "PutBucketAcl",
    "PutBucketCORS", "PutBucketDefaultStorageClass", "PutBucketLogging", "PutBucketNotification",
    "PutBucketObjectLockConfiguration", "PutBucketOwnershipControls", "PutBucketPolicy",
    "PutBucketPublicAccessBlock", "PutBucketRequestPayment", "PutBucketTagging",
    "PutBucketVersioning", "PutBucketWebsite", "PutEncryptionConfiguration",
    "PutIntelligentTieringConfiguration", "PutInventoryConfiguration", "PutLifecycleConfiguration",
    "PutMetricsConfiguration", "PutReplicationConfiguration", "TagResource", "UntagResource",
    "UpdateBucketMetadataAnnotationTableConfiguration",
    "UpdateBucketMetadataInventoryTableConfiguration",
    "UpdateBucketMetadataJournalTableConfiguration",
), BUCKET) | dict.fromkeys((
    *VERSION_ACTIONS, *PLAIN_ACTIONS, *VERSION_ALIASES, *VERSION_ALIASES.values(),
    "AbortMultipartUpload", "BypassGovernanceRetention", "DeleteObjectAnnotation",
    "DeleteObjectVersionAnnotation", "GetIncompleteUpload", "GetObjectAnnotation",
    "GetObjectAnnotationForReplication", "GetObjectForReplication", "GetObjectTorrent",
    "GetObjectVersionAnnotation",
    "GetObjectVersionAnnotationForReplication", "GetObjectVersionForReplication",
    "GetObjectVersionTorrent", "InitiateReplication", "ListMultipartUploadParts",
    "ObjectOwnerOverrideToBucketOwner", "PutObject", "PutObjectAnnotation",
    "PutObjectVersionAnnotation", "ReplicateDelete", "ReplicateObject", "ReplicateObjectAnnotation",
    "ReplicateTags", "UpdateObjectEncryption",
), OBJECT)  # fmt: skip
# S3 lacks these names, and no request has them. They are valid because earlier releases accepted
# them: a stored statement that fails to parse would lose its other actions too.
ACTIONS |= {
    "GetBucketObjectVersionLockConfiguration": BUCKET,
    "ObjectVersionOwnerOverrideToBucketOwner": BUCKET,
    "PutBucketObjectVersionLockConfiguration": BUCKET,
    "PutObjectVersion": OBJECT,
    "ReplicateObjectVersion": OBJECT,
    "ReplicateObjectVersionAnnotation": OBJECT,
    "UpdateObjectVersionEncryption": OBJECT,
}
# An extension's own action has no row. If it matches this pattern, its resource is an object.
ON_OBJECTS = re.compile("ObjectOwner|(?!.*Bucket).*(Object|Multipart|Bypass|Replicate|Initiate)")
# Matches actions that only a session policy may name, and that concern no request to this server:
# those of other AWS services, of S3's account-level APIs, and of MinIO's listeners.
FOREIGN_ACTION = re.compile(
    "(?!s3:)[a-z0-9-]+:.+|s3:.*(accesspoint|accessgrant|account|job|storagelens|listen).*"
)


def is_on_object(action: str) -> bool:
    """Return whether an action's resource is an object, and not a bucket."""
    return ACTIONS[action] == OBJECT if action in ACTIONS else bool(ON_OBJECTS.match(action))


def version_action(action: str) -> str:
    """Return the action that a request needs if it has a version ID."""
    if action in ACTIONS or not is_on_object(action):
        return VERSION_ACTIONS.get(action, action)
    return re.sub("Object(?!Version)", "ObjectVersion", action)  # an extension's action has no row
