"""The full server in one place: its routes, every step in order, and the classes of its store.

It begins with the tables of the lone file, base_api() in zs3.py. A request passes through these
stages, which Service._serve and Service.perform call:

    RECEIVED steps -> authenticate -> find_route -> authorize (API.decisions) -> open_body
        -> ROUTED steps -> the route's function -> SERVED steps -> ANSWERED steps
"""

from __future__ import annotations

from zs3 import (
    ACL,
    ANSWERED,
    ATTRIBUTE_FLUSHES,
    CHANGING,
    CHECKSUMS,
    CHUNKED_PAYLOADS,
    COMPLETED,
    ENCRYPTION,
    EXISTED,
    FAILED,
    LINK_HEADERS,
    LOCK_WAITS,
    MORE_CHECKSUMS,
    OWN_DIGESTS,
    PAYLOADS,
    RECEIVED,
    REFUSED,
    RESPONSE_PARAMETERS,
    REVEALED,
    ROUTED,
    SERVED,
    SHOWN,
    SIGNED,
    STORAGE_CLASS,
    TAGS,
    TRANSFER_ENCODINGS,
    UPLOAD_LIST_PARAMETERS,
    VERSION_ID,
    BlockReader,
    Files,
    FileStore,
    Route,
    abort_multipart_upload,
    answer_health,
    authenticate_query,
    check_authorization_v2,
    check_condition,
    check_conflict,
    check_decoded_length,
    check_host,
    check_host_bucket,
    check_whole_object,
    complete_multipart_upload,
    copy_object,
    create_multipart_upload_with_checksum,
    decode_body,
    delete_bucket,
    delete_object,
    delete_objects,
    expect_checksums,
    expect_trailer,
    forget_settings,
    get_bucket_configuration,
    get_object,
    get_tagging,
    guard_data_directory,
    head_bucket,
    head_object,
    http_chunks,
    key_allows,
    list_buckets,
    list_multipart_uploads,
    list_object_annotations,
    list_objects,
    list_objects_v2,
    list_parts,
    may_know,
    note_existing,
    put_object,
    refuse_headers,
    refuse_keys,
    refuse_parameters,
    remove_chunked,
    require_checksum,
    show_headers,
    show_part,
    show_region,
    signed_for_other_hosts,
    syncfs_for_attribute,
    upload_part,
    upload_part_copy,
    use_host,
)

from .assembly import API
from .features.access_decisions import decide, hide_missing
from .features.access_settings import (
    change_block,
    change_ownership,
    change_policy,
    check_public_acl,
    create_bucket_with_access,
    delete_bucket_ownership,
    get_acl,
    get_bucket_ownership,
    get_policy_status,
    put_acl,
)
from .features.amazon_in_tests import (
    check_integrity_as_s3,
    check_lifecycle_as_s3,
    check_location,
    check_upload_as_s3,
    get_default_encryption,
    hide_regions,
    refuse_misplaced_headers,
    show_default_encryption,
)
from .features.attributes import get_object_attributes
from .features.cloud_headers import STORAGE_CLASSES, change_encryption, use_default_encryption
from .features.cors import (
    add_cors_headers,
    change_cors,
    explain_origin,
    find_origin,
    get_bucket_cors,
    parse_cors,
)
from .features.expiration import _report_sweep, expire_objects, sweep_at_once
from .features.fast_digests import LONG_CHECKSUMS, BackgroundMd5
from .features.lifecycle_rules import (
    change_lifecycle,
    get_bucket_lifecycle,
    parse_lifecycle,
    show_expiry,
    show_new_expiry,
)
from .features.presigned_post import answer_form, put_form_object
from .features.public_access import OWNERSHIP_HEADER
from .features.tags import MAX_BUCKET_TAGS, change_tagging, check_headers, parse_tag_set
from .features.unsupported_settings import (
    delete_missing_configuration,
    get_missing_object_lock,
    put_default_configuration,
)
from .features.versioning import (
    VERSION_LIST_PARAMETERS,
    VERSION_PARAMETER,
    get_bucket_versioning,
    list_object_versions,
    put_bucket_versioning,
    select_version,
    show_version,
)
from .features.websites import (
    change_website,
    find_index,
    follow_link,
    show_error_document,
    vary_page,
)
from .policy.addresses import client_address
from .policy.parser import parse_bucket_policy
from .serving.console_access import forbid_reuse, show_causes, show_forecast, show_permissions
from .serving.console_checks import answer_checks
from .serving.console_page import isolate_document, show_page
from .serving.disk_status import note_failure, note_success
from .serving.other_services import answer_control, refuse_minio_admin, refuse_service
from .serving.own_paths import (
    STATUS_PATH,
    _admit_anyone,
    _admit_nodes,
    _answer_own_path,
    answer_node,
    is_own_path,
)
from .serving.refusal_reasons import explain_credentials
from .serving.status_report import (
    _SETTING_PARSERS,
    _SETTING_REPORTS,
    _admit_root,
    _admit_root_or_learners,
    _admit_root_or_nodes,
    answer_status,
)
from .stages import DUE, STARTED
from .storage.batches import _FlushingFiles
from .storage.bucket_disks import watch_mounts
from .storage.clock import keep_recording_time, note_write
from .storage.files import EditableFiles, PortableFiles, _DiskFiles, _SidecarFiles
from .storage.guards import refuse_writes
from .storage.large_deletions import QuickFiles
from .storage.listing_caches import _CachingFiles
from .storage.parts_in_place import JoiningStore
from .storage.removed_buckets import _note_removed_bucket, _stamp_buckets, _StampedFiles
from .storage.shared_directories import meet_servers, poll_lock_on_nfs, sweep_leftovers
from .storage.versioned_files import VersionedFiles

# Canned ACL -> a function that raises an error if the bucket does not allow that ACL.
API.acl_checks = dict.fromkeys(("private", "bucket-owner-full-control"), lambda *_: None)


# Start from empty tables, so that this section lists the routes and steps of Part 1 too.
API.routes.clear()
API.steps.clear()
API.decisions.clear()

# --- Routes ---
# The columns: S3 operation, request, function, and the permission that the client needs if it is
# not named like the operation. x-amz-copy-source is a header, but selects routes like a parameter.

API.add_routes(
    # Buckets and listings
    Route.of("ListBuckets", "GET /", list_buckets, "ListAllMyBuckets"),
    Route.of("ListObjects", "GET /bucket", list_objects, "ListBucket"),
    Route.of("HeadBucket", "HEAD /bucket", head_bucket, "ListBucket"),
    Route.of("CreateBucket", "PUT /bucket", create_bucket_with_access),
    Route.of("DeleteBucket", "DELETE /bucket", delete_bucket),
    Route.of("ListObjectsV2", "GET /bucket?list-type", list_objects_v2, "ListBucket"),
    Route.of("ListObjectVersions", "GET /bucket?versions",
             list_object_versions, "ListBucketVersions"),
    # Objects
    Route.of("GetObject", "GET /bucket/key", get_object),
    Route.of("HeadObject", "HEAD /bucket/key", head_object, "GetObject"),
    Route.of("PutObject", "PUT /bucket/key", put_object),
    Route.of("DeleteObject", "DELETE /bucket/key", delete_object),
    Route.of("GetObjectAttributes", "GET /bucket/key?attributes", get_object_attributes),
    Route.of("GetObject", "GET /bucket/key?partNumber", get_object),
    Route.of("HeadObject", "HEAD /bucket/key?partNumber", head_object, "GetObject"),
    Route.of("CopyObject", "PUT /bucket/key?x-amz-copy-source", copy_object, "PutObject"),
    Route.of("DeleteObjects", "POST /bucket?delete", delete_objects, "DeleteObject"),
    Route.of("PostObject", "POST form", put_form_object, "PutObject"),  # via answer_form
    # Multipart uploads
    Route.of("UploadPart", "PUT /bucket/key?partNumber&uploadId", upload_part, "PutObject"),
    Route.of("UploadPartCopy", "PUT /bucket/key?partNumber&uploadId&x-amz-copy-source",
             upload_part_copy, "PutObject"),
    Route.of("CompleteMultipartUpload", "POST /bucket/key?uploadId",
             complete_multipart_upload, "PutObject"),
    Route.of("ListParts", "GET /bucket/key?uploadId", list_parts, "ListMultipartUploadParts"),
    Route.of("AbortMultipartUpload", "DELETE /bucket/key?uploadId", abort_multipart_upload),
    Route.of("CreateMultipartUpload", "POST /bucket/key?uploads",
             create_multipart_upload_with_checksum, "PutObject"),
    Route.of("ListMultipartUploads", "GET /bucket?uploads",
             list_multipart_uploads, "ListBucketMultipartUploads"),
    # Tags, ACLs and other details of objects
    Route.of("GetObjectAcl", "GET /bucket/key?acl", get_acl),
    Route.of("PutObjectAcl", "PUT /bucket/key?acl", put_acl),
    Route.of("ListObjectAnnotations", "GET /bucket/key?annotation", list_object_annotations),
    Route.of("GetObjectLegalHold", "GET /bucket/key?legal-hold", get_missing_object_lock),
    Route.of("GetObjectRetention", "GET /bucket/key?retention", get_missing_object_lock),
    Route.of("GetObjectTagging", "GET /bucket/key?tagging", get_tagging),
    Route.of("PutObjectTagging", "PUT /bucket/key?tagging", change_tagging),
    Route.of("DeleteObjectTagging", "DELETE /bucket/key?tagging", change_tagging),
    # Bucket configuration
    Route.of("GetBucketAcl", "GET /bucket?acl", get_acl),
    Route.of("PutBucketAcl", "PUT /bucket?acl", put_acl),
    Route.of("GetBucketCors", "GET /bucket?cors", get_bucket_cors, "GetBucketCORS"),
    Route.of("PutBucketCors", "PUT /bucket?cors", change_cors, "PutBucketCORS"),
    Route.of("DeleteBucketCors", "DELETE /bucket?cors", change_cors, "PutBucketCORS"),
    Route.of("GetBucketEncryption", "GET /bucket?encryption",
             get_bucket_configuration, "GetEncryptionConfiguration"),
    Route.of("PutBucketEncryption", "PUT /bucket?encryption",
             change_encryption, "PutEncryptionConfiguration"),
    Route.of("DeleteBucketEncryption", "DELETE /bucket?encryption",
             change_encryption, "PutEncryptionConfiguration"),
    Route.of("GetBucketLifecycle", "GET /bucket?lifecycle",
             get_bucket_lifecycle, "GetLifecycleConfiguration"),
    Route.of("PutBucketLifecycle", "PUT /bucket?lifecycle",
             change_lifecycle, "PutLifecycleConfiguration"),
    Route.of("DeleteBucketLifecycle", "DELETE /bucket?lifecycle",
             change_lifecycle, "PutLifecycleConfiguration"),
    Route.of("GetBucketLocation", "GET /bucket?location", get_bucket_configuration),
    Route.of("GetBucketOwnershipControls", "GET /bucket?ownershipControls", get_bucket_ownership),
    Route.of("PutBucketOwnershipControls", "PUT /bucket?ownershipControls", change_ownership),
    Route.of("DeleteBucketOwnershipControls", "DELETE /bucket?ownershipControls",
             delete_bucket_ownership, "PutBucketOwnershipControls"),
    Route.of("GetBucketPolicy", "GET /bucket?policy", get_bucket_configuration),
    Route.of("PutBucketPolicy", "PUT /bucket?policy", change_policy),
    Route.of("DeleteBucketPolicy", "DELETE /bucket?policy", change_policy),
    Route.of("GetBucketPolicyStatus", "GET /bucket?policyStatus", get_policy_status),
    Route.of("GetPublicAccessBlock", "GET /bucket?publicAccessBlock",
             get_bucket_configuration, "GetBucketPublicAccessBlock"),
    Route.of("PutPublicAccessBlock", "PUT /bucket?publicAccessBlock",
             change_block, "PutBucketPublicAccessBlock"),
    Route.of("DeletePublicAccessBlock", "DELETE /bucket?publicAccessBlock",
             change_block, "PutBucketPublicAccessBlock"),
    Route.of("GetBucketTagging", "GET /bucket?tagging", get_tagging),
    Route.of("PutBucketTagging", "PUT /bucket?tagging", change_tagging),
    Route.of("DeleteBucketTagging", "DELETE /bucket?tagging", change_tagging, "PutBucketTagging"),
    Route.of("GetBucketVersioning", "GET /bucket?versioning", get_bucket_versioning),
    Route.of("PutBucketVersioning", "PUT /bucket?versioning", put_bucket_versioning),
    Route.of("GetBucketWebsite", "GET /bucket?website", get_bucket_configuration),
    Route.of("PutBucketWebsite", "PUT /bucket?website", change_website),
    Route.of("DeleteBucketWebsite", "DELETE /bucket?website", change_website),
    # Bucket features that are always off, unless an extension provides them
    Route.of("GetBucketAccelerateConfiguration", "GET /bucket?accelerate",
             get_bucket_configuration, "GetAccelerateConfiguration"),
    Route.of("PutBucketAccelerateConfiguration", "PUT /bucket?accelerate",
             put_default_configuration, "PutAccelerateConfiguration"),
    Route.of("ListBucketAnalyticsConfigurations", "GET /bucket?analytics",
             get_bucket_configuration, "GetAnalyticsConfiguration"),
    Route.of("DeleteBucketAnalyticsConfiguration", "DELETE /bucket?analytics",
             delete_missing_configuration, "PutAnalyticsConfiguration"),
    Route.of("ListBucketIntelligentTieringConfigurations", "GET /bucket?intelligent-tiering",
             get_bucket_configuration, "GetIntelligentTieringConfiguration"),
    Route.of("DeleteBucketIntelligentTieringConfiguration", "DELETE /bucket?intelligent-tiering",
             delete_missing_configuration, "PutIntelligentTieringConfiguration"),
    Route.of("ListBucketInventoryConfigurations", "GET /bucket?inventory",
             get_bucket_configuration, "GetInventoryConfiguration"),
    Route.of("DeleteBucketInventoryConfiguration", "DELETE /bucket?inventory",
             delete_missing_configuration, "PutInventoryConfiguration"),
    Route.of("GetBucketLogging", "GET /bucket?logging", get_bucket_configuration),
    Route.of("PutBucketLogging", "PUT /bucket?logging", put_default_configuration),
    Route.of("ListBucketMetricsConfigurations", "GET /bucket?metrics",
             get_bucket_configuration, "GetMetricsConfiguration"),
    Route.of("DeleteBucketMetricsConfiguration", "DELETE /bucket?metrics",
             delete_missing_configuration, "PutMetricsConfiguration"),
    Route.of("GetBucketNotification", "GET /bucket?notification", get_bucket_configuration),
    Route.of("PutBucketNotification", "PUT /bucket?notification", put_default_configuration),
    Route.of("GetObjectLockConfiguration", "GET /bucket?object-lock",
             get_bucket_configuration, "GetBucketObjectLockConfiguration"),
    Route.of("GetBucketReplication", "GET /bucket?replication",
             get_bucket_configuration, "GetReplicationConfiguration"),
    Route.of("DeleteBucketReplication", "DELETE /bucket?replication",
             delete_missing_configuration, "PutReplicationConfiguration"),
    Route.of("GetBucketRequestPayment", "GET /bucket?requestPayment", get_bucket_configuration),
    Route.of("PutBucketRequestPayment", "PUT /bucket?requestPayment", put_default_configuration),
)  # fmt: skip

# --- The server's own paths ---
# The columns: path, who may use it, and function. A path that ends with a slash covers all paths
# below it that have no row. Besides, anyone may read the health checks in API.health_paths.

API.own_routes[STATUS_PATH] = _admit_root, answer_status
API.own_routes["/_zs3/lost"] = _admit_root_or_nodes, answer_node
API.own_routes["/_zs3/blocks/"] = _admit_root, answer_node
API.own_routes["/_zs3/key-fingerprint"] = _admit_root, answer_node
API.own_routes["/_zs3/ping"] = _admit_anyone, answer_node
API.own_routes["/_zs3/peers"] = _admit_anyone, answer_node
API.own_routes["/_zs3/providers/"] = _admit_root_or_learners, answer_node
API.own_routes["/_zs3/"] = _admit_nodes, answer_node
API.own_routes["/minio/admin/"] = _admit_anyone, refuse_minio_admin

# --- Steps ---
# The steps of a stage run in this order. The @when above a step's definition selects its requests,
# and the comments here repeat those conditions. A write is any request except GET and HEAD.

API.own_paths.append(is_own_path)  # sets Request.is_own, which the conditions of steps can test
API.add_steps(
    RECEIVED,
    use_host,  # if the host name contains the bucket
    find_origin,  # with Origin, and for OPTIONS
    answer_health,  # for anonymous reads
    answer_control,  # with x-amz-account-id
    _answer_own_path,  # for the server's own paths
    check_host,  # with the default credentials, for public host names or with Origin
    authenticate_query,  # for presigned URLs
    answer_form,  # for POST without a query or an Authorization header
    follow_link,  # for reads by browsers, with a parameter such as ?location
    find_index,  # for reads by browsers
    show_page,  # for reads by browsers
    answer_checks,  # for the web console
)
API.add_steps(
    SIGNED,
    signed_for_other_hosts,  # if the signature does not match
)
API.decisions.append(decide)  # for every request: roles, bucket policies and ACLs
API.add_steps(
    REVEALED,
    may_know,  # if a response would show that a bucket exists
)
API.add_steps(
    ROUTED,
    guard_data_directory,  # always
    refuse_writes,  # with --read-only
    refuse_misplaced_headers,  # in tests
    check_upload_as_s3,  # in tests, for PUT
    check_location,  # in tests, for PUT
    get_default_encryption,  # in tests, for GET ?encryption
    refuse_headers,  # for writes with a header such as x-amz-acl or x-amz-storage-class
    expect_checksums,  # for writes with x-amz-checksum-*, which current SDKs send with uploads
    check_host_bucket,  # if the host name could begin with a bucket
    require_checksum,  # for writes with x-amz-sdk-checksum-algorithm and no trailer
    remove_chunked,  # for writes with Content-Encoding
    check_decoded_length,  # for writes with x-amz-decoded-content-length
    expect_trailer,  # for writes with x-amz-trailer
    check_headers,  # for writes with x-amz-tagging or x-amz-acl
    refuse_keys,  # for reads with SSE-C headers
    use_default_encryption,  # for PUT and POST, with --cloud-headers
    select_version,  # with ?versionId
    check_condition,  # for writes with If-Match
    refuse_parameters,  # for GET with ?marker, ?start-after or ?continuation-token
    note_existing,  # for CreateMultipartUpload
    check_integrity_as_s3,  # in tests, for PUT
)
API.add_steps(
    CHANGING,  # around the change that an operation makes
    check_lifecycle_as_s3,  # in tests, for PUT ?lifecycle
)
API.add_steps(
    COMPLETED,  # within CompleteMultipartUpload
    check_whole_object,
    check_conflict,
)
API.add_steps(
    SHOWN,  # within GetObject and HeadObject
    show_headers,  # always
    show_part,  # with ?partNumber
    show_expiry,  # always
    isolate_document,  # on the port of the web console
)
API.add_steps(
    SERVED,  # only for authorized requests
    forget_settings,  # for writes
    show_version,  # for reads, copies and ?tagging
    hide_missing,  # for reads and copies
    show_causes,  # for the web console
    show_new_expiry,  # for PUT and POST without a sub-resource, and for multipart uploads
    show_default_encryption,  # in tests
    hide_regions,  # in tests
    _note_removed_bucket,  # always
    note_success,  # for PUT
    note_write,  # for writes, except in tests
)
API.add_steps(
    ANSWERED,  # also for rejected requests: see "Security" in docs/internals before you add a step
    add_cors_headers,  # always
    explain_origin,  # with Origin
    refuse_service,  # for POST, and for signed requests without x-amz-content-sha256
    show_region,  # for HEAD
    show_error_document,  # for reads by browsers
    vary_page,  # for reads by browsers
    show_permissions,  # for the web console
    show_forecast,  # for the web console
    forbid_reuse,  # for the web console
)
API.add_steps(
    REFUSED,
    explain_credentials,
)
API.add_steps(
    FAILED,
    note_failure,
)
API.add_steps(
    STARTED,
    watch_mounts,
    _stamp_buckets,
    sweep_leftovers,
    meet_servers,
    expire_objects,
    keep_recording_time,
)
API.add_steps(
    DUE,
    sweep_at_once,
)

# --- Storage ---
# A standalone server's store is a FileStore (section 10), which leaves paths and metadata to the
# last class below. Look for a method from the bottom up, in the order in which Python does.
# FileStore.write, for example, calls VersionedFiles.place, which saves the current version and
# calls PortableFiles.place, which chooses the path and renames. Files.place is for Part 1 alone.
# Two attributes are functions that depend on options: `sync` does nothing with --no-fsync, and
# `guard` is the method `check` of the server's DataDirectory.

FILES = (
    Files,  # an object is a file at its key's path, with its metadata in an extended attribute
    EditableFiles,  # adds changing the metadata of an existing object or bucket
    _FlushingFiles,  # shares the flushes of directories between requests, and within a batch
    _StampedFiles,  # notices that a bucket's directory was removed or replaced
    _DiskFiles,  # puts temporary files on each bucket's own disk, and notices a missing disk
    _CachingFiles,  # caches names and metadata for listings
    _SidecarFiles,  # stores metadata in sidecar files where extended attributes cannot
    PortableFiles,  # joins the five classes above, and adds keys that cannot be plain paths
    VersionedFiles,  # adds noncurrent versions and delete markers
    QuickFiles,  # frees the space of large files in the background
)
FileStore.kind = FILES[-1]
API.store_class = JoiningStore  # a FileStore that writes each part of a multipart upload in place
LOCK_WAITS.append(poll_lock_on_nfs)
ATTRIBUTE_FLUSHES.append(syncfs_for_attribute)

# --- What tells whether a bucket setting is damaged, and when it was applied ---

_SETTING_PARSERS["policy"] = parse_bucket_policy
_SETTING_PARSERS["lifecycle"] = lambda text, _: parse_lifecycle(text)
_SETTING_PARSERS["cors"] = lambda text, _: parse_cors(text)
_SETTING_REPORTS["lifecycle"] = _report_sweep

# --- What enforces each bucket setting and option ---
# Without its row, the server refuses a bucket that has the setting, or the option.

API.enforcers["policy"] = decide
API.enforcers["zs3-versioning"] = VersionedFiles
API.enforcers["lifecycle"] = expire_objects
API.enforcers["cors"] = find_origin
API.enforcers["website"] = find_index
API.enforcers["--acl with buckets"] = key_allows
API.enforcers["--cloud-headers"] = use_default_encryption
API.enforcers["--cors-origin"] = find_origin
API.enforcers["--domain"] = use_host
API.enforcers["--page-port"] = show_page
API.enforcers["--public-read"] = decide
API.enforcers["--read-only"] = refuse_writes
API.enforcers["--signed-host"] = signed_for_other_hosts
API.enforcers["--trusted-proxy"] = client_address
API.enforcers["default credentials"] = check_host

# --- Signatures, bodies, headers and parameters that Part 2 adds ---

API.schemes["AWS"] = check_authorization_v2

CHECKSUMS.update(MORE_CHECKSUMS)
CHECKSUMS.update(LONG_CHECKSUMS)
OWN_DIGESTS["MD5"] = BackgroundMd5
TRANSFER_ENCODINGS["chunked"] = lambda wire: BlockReader(http_chunks(wire))
PAYLOADS.update(dict.fromkeys(CHUNKED_PAYLOADS, decode_body))

API.subresources.remove(VERSION_PARAMETER)
API.parameters.update(LINK_HEADERS)
API.parameters.update(RESPONSE_PARAMETERS)
API.parameters.update(VERSION_LIST_PARAMETERS)
API.parameters.update(UPLOAD_LIST_PARAMETERS)

API.cloud_headers[STORAGE_CLASS] = STORAGE_CLASSES
API.cloud_headers[ENCRYPTION] = ("AES256",)
API.stored_names.update([STORAGE_CLASS, ENCRYPTION, TAGS, ACL])
API.stored_names.add(EXISTED)
API.returned_names.add(ENCRYPTION)
API.returned_names.add(VERSION_ID)
del API.refused_headers[TAGS]  # check_headers validates it
del API.refused_headers[ACL]  # check_headers validates it
del API.refused_headers[OWNERSHIP_HEADER]  # create_bucket_with_access validates it
API.acl_checks["public-read"] = check_public_acl
API.acl_checks["public-read-write"] = check_public_acl
API.bucket_elements["Tags"] = lambda element: {TAGS: parse_tag_set(element, MAX_BUCKET_TAGS)}
