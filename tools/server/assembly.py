"""The full server in one place: its routes, its steps in order, and the classes of its store.

It begins with the routes and steps of every server, base_api() in zs3.py. A request passes through
these stages, which Service._serve and Service.perform call:

    RECEIVED steps -> authenticate -> find_route -> authorize (API.decisions) -> open_body
        -> ROUTED steps -> the route's function -> SERVED steps -> ANSWERED steps
"""

from typing import cast

from zs3 import (
    ACL,
    ANSWERED,
    CHANGING,
    COMPLETED,
    COPYING,
    DECIDED,
    ENCRYPTION,
    FAILED,
    LOCK_WAITS,
    OWN_DIGESTS,
    PRIVATE_ACLS,
    RECEIVED,
    REFUSED,
    ROUTED,
    SERVED,
    SHOWN,
    SIGNED,
    STORAGE_CLASS,
    TAGS,
    Route,
    answer_health,
    base_api,
    check_host,
    get_bucket_configuration,
    refuse_headers,
    refuse_keys,
    show_region,
)

from .api import ServerApi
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
    refuse_version_condition,
    show_default_encryption,
)
from .features.attributes import get_object_attributes
from .features.batch_deletions import delete_batch
from .features.cloud_headers import (
    STORAGE_CLASSES,
    change_encryption,
    use_default_encryption,
)
from .features.cors import bucket_cors_rules, change_cors, get_bucket_cors
from .features.expiration import expire_objects, sweep_at_once
from .features.fast_digests import BackgroundMd5
from .features.lifecycle_rules import (
    change_lifecycle,
    get_bucket_lifecycle,
    show_expiry,
    show_new_expiry,
)
from .features.list_parameters import refuse_parameters
from .features.media_types import object_headers
from .features.noncurrent_deletions import spare_current_version
from .features.other_signatures import check_authorization_v2, signed_for_other_hosts
from .features.presigned_post import answer_form, put_form_object
from .features.probes import (
    HINTS_FOR_REFUSALS,
    delete_missing_configuration,
    get_missing_object_lock,
    list_configurations,
    put_default_configuration,
)
from .features.public_access import OWNERSHIP_HEADER, keep_copy_private
from .features.tags import MAX_BUCKET_TAGS, change_tagging, check_headers, parse_tag_set
from .features.upload_conflicts import (
    EXISTED,
    check_condition,
    check_conflict,
    note_existing,
    refuse_condition,
)
from .features.upload_listings import remembered_places
from .features.versioning import (
    get_bucket_versioning,
    list_object_versions,
    open_source_version,
    put_bucket_versioning,
    select_version,
    show_version,
    store_of_upload,
)
from .features.websites import (
    change_website,
    find_index,
    follow_link,
    show_error_document,
    vary_page,
)
from .serving.console_access import forbid_reuse, show_causes, show_forecast, show_permissions
from .serving.console_checks import answer_checks
from .serving.console_page import isolate_document, show_page
from .serving.disk_status import note_failure, note_success
from .serving.other_services import answer_control, refuse_minio_admin, refuse_service
from .serving.own_paths import (
    STATUS_PATH,
    admit_anyone,
    admit_nodes,
    answer_node,
    answer_own_path,
    claim_own_path,
    is_own_path,
)
from .serving.readiness import check_readiness
from .serving.refusal_reasons import explain_credentials
from .serving.status_report import (
    admit_root,
    admit_root_or_learners,
    admit_root_or_nodes,
    admit_root_to_change,
    answer_status,
)
from .stages import DUE, STARTED
from .storage.bucket_disks import watch_mounts
from .storage.clock import keep_recording_time, note_write
from .storage.files import note_removed_bucket, stamp_buckets
from .storage.guards import refuse_writes
from .storage.parts_in_place import JoiningStore
from .storage.shared_directories import meet_servers, poll_lock_on_nfs, sweep_leftovers
from .storage.versioned_files import VersionedFiles
from .usage.folders import USAGE, get_usage

API = cast(ServerApi, base_api(ServerApi))

# --- Routes ---
# These rows add to those of base_api(), or replace them. It also explains the columns.

API.add_routes(
    # Buckets and objects
    Route.of("CreateBucket", "PUT /bucket", create_bucket_with_access),
    Route.of("ListObjectVersions", "GET /bucket?versions",
             list_object_versions, "ListBucketVersions"),
    Route.of("GetBucketUsage", f"GET /bucket?{USAGE}", get_usage, "ListBucket"),  # not in S3
    Route.of("GetObjectAttributes", "GET /bucket/key?attributes", get_object_attributes),
    Route.of("DeleteObjects", "POST /bucket?delete", delete_batch, "DeleteObject"),
    Route.of("PostObject", "POST form", put_form_object, "PutObject"),  # via answer_form
    # Tags, ACLs and other details of objects
    Route.of("GetObjectAcl", "GET /bucket/key?acl", get_acl),
    Route.of("PutObjectAcl", "PUT /bucket/key?acl", put_acl),
    Route.of("GetObjectLegalHold", "GET /bucket/key?legal-hold", get_missing_object_lock),
    Route.of("GetObjectRetention", "GET /bucket/key?retention", get_missing_object_lock),
    Route.of("PutObjectTagging", "PUT /bucket/key?tagging", change_tagging),
    Route.of("DeleteObjectTagging", "DELETE /bucket/key?tagging", change_tagging),
    # Bucket configuration
    Route.of("GetBucketAcl", "GET /bucket?acl", get_acl),
    Route.of("PutBucketAcl", "PUT /bucket?acl", put_acl),
    Route.of("GetBucketCors", "GET /bucket?cors", get_bucket_cors, "GetBucketCORS"),
    Route.of("PutBucketCors", "PUT /bucket?cors", change_cors, "PutBucketCORS"),
    Route.of("DeleteBucketCors", "DELETE /bucket?cors", change_cors, "PutBucketCORS"),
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
    Route.of("GetBucketOwnershipControls", "GET /bucket?ownershipControls", get_bucket_ownership),
    Route.of("PutBucketOwnershipControls", "PUT /bucket?ownershipControls", change_ownership),
    Route.of("DeleteBucketOwnershipControls", "DELETE /bucket?ownershipControls",
             delete_bucket_ownership, "PutBucketOwnershipControls"),
    Route.of("PutBucketPolicy", "PUT /bucket?policy", change_policy),
    Route.of("DeleteBucketPolicy", "DELETE /bucket?policy", change_policy),
    Route.of("GetBucketPolicyStatus", "GET /bucket?policyStatus", get_policy_status),
    Route.of("GetPublicAccessBlock", "GET /bucket?publicAccessBlock",
             get_bucket_configuration, "GetBucketPublicAccessBlock"),
    Route.of("PutPublicAccessBlock", "PUT /bucket?publicAccessBlock",
             change_block, "PutBucketPublicAccessBlock"),
    Route.of("DeletePublicAccessBlock", "DELETE /bucket?publicAccessBlock",
             change_block, "PutBucketPublicAccessBlock"),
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
             list_configurations, "GetAnalyticsConfiguration"),
    Route.of("DeleteBucketAnalyticsConfiguration", "DELETE /bucket?analytics",
             delete_missing_configuration, "PutAnalyticsConfiguration"),
    Route.of("ListBucketIntelligentTieringConfigurations", "GET /bucket?intelligent-tiering",
             list_configurations, "GetIntelligentTieringConfiguration"),
    Route.of("DeleteBucketIntelligentTieringConfiguration", "DELETE /bucket?intelligent-tiering",
             delete_missing_configuration, "PutIntelligentTieringConfiguration"),
    Route.of("ListBucketInventoryConfigurations", "GET /bucket?inventory",
             list_configurations, "GetInventoryConfiguration"),
    Route.of("DeleteBucketInventoryConfiguration", "DELETE /bucket?inventory",
             delete_missing_configuration, "PutInventoryConfiguration"),
    Route.of("GetBucketLogging", "GET /bucket?logging", get_bucket_configuration),
    Route.of("PutBucketLogging", "PUT /bucket?logging", put_default_configuration),
    Route.of("ListBucketMetricsConfigurations", "GET /bucket?metrics",
             list_configurations, "GetMetricsConfiguration"),
    Route.of("DeleteBucketMetricsConfiguration", "DELETE /bucket?metrics",
             delete_missing_configuration, "PutMetricsConfiguration"),
    Route.of("GetBucketNotification", "GET /bucket?notification", get_bucket_configuration),
    Route.of("PutBucketNotification", "PUT /bucket?notification", put_default_configuration),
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

API.health_paths["/_localstack/health"] = b'{"services": {"s3": "running"}}\n'
API.own_routes[STATUS_PATH] = admit_root, answer_status
API.own_routes["/_zs3/lost"] = admit_root_or_nodes, answer_node
API.own_routes["/_zs3/blocks/"] = admit_root, answer_node
API.own_routes["/_zs3/key-fingerprint"] = admit_root, answer_node
API.own_routes["/_zs3/removal"] = admit_root_to_change, answer_node
API.own_routes["/_zs3/ping"] = admit_anyone, answer_node
API.own_routes["/_zs3/peers"] = admit_anyone, answer_node
API.own_routes["/_zs3/providers/"] = admit_root_or_learners, answer_node
API.own_routes["/_zs3/"] = admit_nodes, answer_node
API.own_routes["/minio/admin/"] = admit_anyone, refuse_minio_admin

# --- Steps ---
# These steps add to COMMON_STEPS in zs3.py: before the step that is named first, or
# at the end of a stage. The @when above a step's definition selects its requests, and the comments
# here repeat those conditions. A write is any request except GET and HEAD.

API.claim_path = claim_own_path  # sets Request.is_own, which the conditions of steps can test
API.own_paths.append(is_own_path)
API.add_steps_before(
    answer_health,
    check_readiness,  # for anonymous reads
)
API.add_steps_before(
    check_host,
    answer_control,  # with x-amz-account-id
    answer_own_path,  # for the server's own paths
)
API.add_steps(
    RECEIVED,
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
API.decisions = [decide]  # in place of roles alone: roles, bucket policies and ACLs
API.add_steps(
    DECIDED,
    refuse_version_condition,  # in tests
)
API.add_steps_before(
    refuse_headers,
    refuse_writes,  # with --read-only
    refuse_misplaced_headers,  # in tests
    check_upload_as_s3,  # in tests, for PUT
    check_location,  # in tests, for PUT
    get_default_encryption,  # in tests, for GET ?encryption
)
API.add_steps_before(
    refuse_keys,
    check_headers,  # for writes with x-amz-tagging or x-amz-acl
)
API.add_steps(
    ROUTED,
    use_default_encryption,  # for PUT and POST, with --cloud-headers
    select_version,  # with ?versionId
    check_condition,  # for writes with If-Match
    refuse_condition,  # for PUT and DELETE with a condition
    refuse_parameters,  # for GET with ?marker, ?start-after or ?continuation-token
    note_existing,  # for CreateMultipartUpload
    check_integrity_as_s3,  # in tests, for PUT
)
API.add_steps(
    COPYING,  # within CopyObject and UploadPartCopy
    keep_copy_private,
)
API.add_steps(
    CHANGING,  # around the change that an operation makes
    check_lifecycle_as_s3,  # in tests, for PUT ?lifecycle
    spare_current_version,  # for the web console
)
API.add_steps(
    COMPLETED,  # within CompleteMultipartUpload
    check_conflict,
)
API.add_steps(
    SHOWN,  # within GetObject and HeadObject
    show_expiry,  # always
    isolate_document,  # on the port of the web console
)
API.add_steps(
    SERVED,  # only for authorized requests
    show_version,  # for reads, copies and ?tagging
    hide_missing,  # for reads and copies
    show_causes,  # for the web console
    show_new_expiry,  # for PUT and POST without a sub-resource, and for multipart uploads
    show_default_encryption,  # in tests
    hide_regions,  # in tests
    note_removed_bucket,  # always
    note_success,  # for PUT
    note_write,  # for writes, except in tests
)
API.add_steps_before(
    show_region,
    refuse_service,  # for POST, and for signed requests without x-amz-content-sha256
)
API.add_steps(
    ANSWERED,  # also for rejected requests: see "Security" in docs/internals before you add a step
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
    stamp_buckets,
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
# A standalone server's store extends zs3.FileStore, and leaves paths and metadata to its files:
#
#     zs3.FileStore -> ServerStore -> JoiningStore       storage/store.py, parts_in_place.py
#     zs3.Files     -> ServerFiles -> VersionedFiles     storage/files.py, versioned_files.py

API.store_class = JoiningStore
API.files_class = VersionedFiles
LOCK_WAITS.append(poll_lock_on_nfs)

# --- Digests, signatures, versions, headers and parameters ---

OWN_DIGESTS["MD5"] = BackgroundMd5

API.schemes["AWS"] = check_authorization_v2
API.bucket_cors_rules = bucket_cors_rules
API.open_source = open_source_version
API.store_of_upload = store_of_upload
API.upload_places = remembered_places
API.object_headers = object_headers
API.parameters.add("version-id-marker")
API.subresources.add(USAGE)
API.stored_names.add(EXISTED)
API.bucket_elements["Tags"] = lambda element: {TAGS: parse_tag_set(element, MAX_BUCKET_TAGS)}
del API.refused_headers[TAGS]  # check_headers validates it
del API.refused_headers[ACL]  # check_headers validates it
del API.refused_headers[OWNERSHIP_HEADER]  # create_bucket_with_access validates it
# Header -> the values that --cloud-headers accepts.
API.cloud_headers = {STORAGE_CLASS: STORAGE_CLASSES, ENCRYPTION: ("AES256",)}
API.acl_checks = dict.fromkeys(PRIVATE_ACLS, lambda *_: None)
API.acl_checks |= dict.fromkeys(("public-read", "public-read-write"), check_public_acl)

API.hints = HINTS_FOR_REFUSALS
