"""ExpectedBucketOwner, for the aws extension (S3 "Verifying bucket ownership")."""

import re

from zs3 import COPY, ERRORS, Request, S3Error, Service, checked, copy_source, list_of, when

ERRORS["InvalidBucketOwnerAWSAccountID"] = (400, "The expected bucket owner is not an account ID.")

OWNER = "x-amz-expected-bucket-owner"
SOURCE_OWNER = "x-amz-source-expected-bucket-owner"
ACCOUNT_ID = re.compile("[0-9]{12}")
DEFAULT_ACCOUNTS = "123456789012,000000000000"  # the default accounts of moto and LocalStack

parse_accounts = list_of(checked(ACCOUNT_ID.fullmatch, "is not an account ID of 12 digits"))


@when(lambda t: OWNER in t.headers or SOURCE_OWNER in t.headers)
def check_owner(service: Service, request: Request) -> None:
    """Raise AccessDenied if the client expects a bucket to belong to another account."""
    if request.operation in ("CreateBucket", "ListBuckets"):
        return  # S3 ignores the header here
    buckets = {OWNER: request.bucket}
    if COPY in request.headers:
        buckets[SOURCE_OWNER] = copy_source(request)[0]
    for name in buckets.keys() & request.headers.keys():
        account = request.headers[name]
        if not ACCOUNT_ID.fullmatch(account):
            raise S3Error(
                "InvalidBucketOwnerAWSAccountID",
                "The value of the expected bucket owner parameter must be an AWS Account ID... "
                f"[{account}]",
            )
        service.store.stat_bucket(buckets[name])  # raises NoSuchBucket
        if account not in request.settings.options["aws_account"]:
            raise S3Error("AccessDenied")
