"""Answers to clients' probes: for missing settings, for features that are off, and the region."""

from zs3 import (
    ANY_ELEMENTS,
    BUCKET_CONFIGURATIONS,
    ERRORS,
    Request,
    Response,
    S3Error,
    Store,
    configuration_name,
    get_bucket_configuration,
    parse_xml,
    xml,
)

ERRORS["NoSuchConfiguration"] = (404, "The specified configuration does not exist.")

LOCK_HINT = " Start zs3 with --extension=object-lock to use Object Lock."
AWS_HINT = " In tests, --extension=aws emulates it."
# A refused header or sub-resource -> the extension that supports it.
HINTS_FOR_REFUSALS = {
    **dict.fromkeys(("object-lock", "retention", "legal-hold"), LOCK_HINT),
    "x-amz-bucket-object-lock-enabled": LOCK_HINT,
    "x-amz-bypass-governance-retention": LOCK_HINT,
    "x-amz-object-lock-": LOCK_HINT,
    "x-amz-copy-source-server-side-encryption": AWS_HINT,
    "x-amz-server-side-encryption": AWS_HINT,
    "x-amz-website-redirect-location": AWS_HINT,
}


EMPTY_LIST = xml(IsTruncated=False)  # an empty list of the configurations that have IDs
ERRORS |= {
    "NoSuchPublicAccessBlockConfiguration": (
        404,
        "The public access block configuration was not found",
    ),
    "NoSuchWebsiteConfiguration": (
        404,
        "The specified bucket does not have a website configuration",
    ),
    "ReplicationConfigurationNotFoundError": (404, "The replication configuration was not found"),
}
BUCKET_CONFIGURATIONS |= {
    "notification": ("NotificationConfiguration", "", "BucketNotification"),
    "publicAccessBlock": ("NoSuchPublicAccessBlockConfiguration", "", "BucketPublicAccessBlock"),
    "replication": ("ReplicationConfigurationNotFoundError", "", "ReplicationConfiguration"),
    "requestPayment": (
        "RequestPaymentConfiguration",
        xml(Payer="BucketOwner"),
        "BucketRequestPayment",
    ),
    "website": ("NoSuchWebsiteConfiguration", "", "BucketWebsite"),
    "accelerate": ("AccelerateConfiguration", "", "AccelerateConfiguration"),
    "analytics": ("ListBucketAnalyticsConfigurationResult", EMPTY_LIST, "AnalyticsConfiguration"),
    "intelligent-tiering": (
        "ListBucketIntelligentTieringConfigurationsOutput",
        EMPTY_LIST,
        "IntelligentTieringConfiguration",
    ),
    "inventory": ("ListInventoryConfigurationsResult", EMPTY_LIST, "InventoryConfiguration"),
    "logging": ("BucketLoggingStatus", "", "BucketLogging"),
    "metrics": ("ListMetricsConfigurationsResult", EMPTY_LIST, "MetricsConfiguration"),
    "ownershipControls": (
        "OwnershipControls",
        xml(Rule=xml(ObjectOwnership="BucketOwnerEnforced")),
        "BucketOwnershipControls",
    ),
    "policyStatus": ("NoSuchBucketPolicy", "", "BucketPolicyStatus"),
}


def list_configurations(store: Store, request: Request) -> Response:
    """Return an empty list of the configurations that have IDs. Raises NoSuchConfiguration."""
    response = get_bucket_configuration(store, request)
    if "id" in request.query:
        raise S3Error("NoSuchConfiguration")
    return response


def put_default_configuration(store: Store, request: Request) -> Response:
    """Accept a configuration that leaves an unsupported feature off. Raises NotImplemented."""
    store.stat_bucket(request.bucket)
    name = configuration_name(request)
    root, content, _ = BUCKET_CONFIGURATIONS[name]
    tree = parse_xml(request.body.read_all(), root, ANY_ELEMENTS)
    sent = "".join(f"<{node.tag}>{node.text}</{node.tag}>" for node in tree)
    is_off = sent == content or (name, sent) == ("accelerate", "<Status>Suspended</Status>")
    if is_off and tree.find("*/*") is None:
        return Response(200)
    if name == "notification":
        raise S3Error("NotImplemented", "Event notifications need --extension=events.")
    raise S3Error("NotImplemented", f"This ?{name} configuration is not supported.")


def delete_missing_configuration(store: Store, request: Request) -> Response:
    """Answer, as S3 does, a request to delete a configuration that no bucket can have."""
    store.stat_bucket(request.bucket)
    if BUCKET_CONFIGURATIONS[configuration_name(request)][1] == EMPTY_LIST:
        raise S3Error("NoSuchConfiguration")
    return Response(204)


def get_missing_object_lock(store: Store, request: Request) -> Response:
    """Raise the error that S3 returns for ?retention and ?legal-hold without Object Lock."""
    store.stat_object(request.bucket, request.key)
    raise S3Error("InvalidRequest", "Bucket is missing Object Lock Configuration")
