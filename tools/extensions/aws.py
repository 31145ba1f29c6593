"""Emulates the features of Amazon S3 that production code calls, for tests.

    zs3.start(extension="aws")

THIS EXTENSION ENCRYPTS NOTHING. It validates, stores and returns the settings of server-side
encryption, and every object stays a plain file. Do not use it to protect data.

This file lists the routes and steps. Their code is in one library per subject:

    _aws/encryption.py       SSE-S3, SSE-KMS, SSE-C and a bucket's default encryption
    _aws/archive.py          archive storage classes and RestoreObject
    _aws/transitions.py      lifecycle transitions
    _aws/configurations.py   logging, replication, inventory and other stored configurations
    _aws/websites.py         website redirects
    _aws/owner.py            ExpectedBucketOwner
"""

from __future__ import annotations

from zs3 import (
    ANSWERED,
    API,
    CHANGING,
    DUE,
    ENCRYPTION,
    ROUTED,
    SHOWN,
    STARTED,
    Option,
    Route,
)

from ._aws import archive, configurations, encryption, owner, transitions, websites

# --- Options ---

# Storage classes and lifecycle transitions are accepted only with --cloud-headers.
API.options[:] = [
    option._replace(default="1") if option.name == "cloud-headers" else option
    for option in API.options
]
API.options.append(
    Option(
        "aws-account",
        "AWS account IDs that ExpectedBucketOwner may name",
        "ID,...",
        owner.parse_accounts,
        owner.DEFAULT_ACCOUNTS,
    )
)

# --- Headers ---

del API.refused_headers[ENCRYPTION]
del API.refused_headers["x-amz-copy-source-server-side-encryption"]
del API.refused_headers[websites.REDIRECT]
API.stored_names.update([*encryption.STORED, websites.REDIRECT])
API.returned_names.update(encryption.STORED)
# A copy does not inherit these headers from its source.
API.cloud_headers.update(dict.fromkeys([*encryption.STORED, websites.REDIRECT], ()))

# --- Routes ---

API.add_routes(
    Route.of("RestoreObject", "POST /bucket/key?restore", archive.restore_object),
    Route.of("PutBucketEncryption", "PUT /bucket?encryption",
             encryption.change_default, "PutEncryptionConfiguration"),
    Route.of("PutBucketLogging", "PUT /bucket?logging", configurations.put_logging),
    Route.of("PutBucketReplication", "PUT /bucket?replication",
             configurations.change_replication, "PutReplicationConfiguration"),
    Route.of("DeleteBucketReplication", "DELETE /bucket?replication",
             configurations.change_replication, "PutReplicationConfiguration"),
    Route.of("PutBucketAccelerateConfiguration", "PUT /bucket?accelerate",
             configurations.put_accelerate, "PutAccelerateConfiguration"),
    Route.of("PutBucketRequestPayment", "PUT /bucket?requestPayment",
             configurations.put_request_payment),
    Route.of("GetBucketWebsite", "GET /bucket?website", websites.get_website),
    Route.of("PutBucketWebsite", "PUT /bucket?website", websites.put_website),
    Route.of("DeleteBucketWebsite", "DELETE /bucket?website", websites.delete_website),
    *(route for kind in configurations.COLLECTIONS for route in kind.routes()),
)  # fmt: skip

API.wrap("CopyObject", encryption.check_source)
API.wrap("CopyObject", archive.check_source)
API.wrap("UploadPartCopy", encryption.check_source)
API.wrap("UploadPartCopy", archive.check_source)
API.wrap("GetObjectAttributes", encryption.check_attributes)
API.wrap("ListObjects", archive.list_with_restores)
API.wrap("ListObjectsV2", archive.list_with_restores)
API.wrap("ListObjectVersions", archive.list_with_restores)

# --- Steps ---

API.step(ROUTED, first=True)(owner.check_owner)
API.add_steps(ROUTED, encryption.choose_encryption, encryption.check_part, websites.check_redirect)
API.add_steps(CHANGING, configurations.keep_versioning)
API.add_steps(SHOWN, encryption.check_read, archive.check_read)
API.add_steps(ANSWERED, websites.redirect)
API.add_steps(DUE, transitions.move_objects)
API.add_steps(STARTED, transitions.keep_moving_objects)
