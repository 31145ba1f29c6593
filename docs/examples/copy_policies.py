"""Copy bucket policies and object tags to another S3 server, after rclone has copied the objects.

Put in your own endpoints and credentials. Each policy replaces the new bucket's policy."""

import json

import boto3
from botocore.exceptions import ClientError

old = boto3.client(
    "s3",
    endpoint_url="http://minio:9000",
    region_name="us-east-1",
    aws_access_key_id="app",
    aws_secret_access_key="old-secret",
)
new = boto3.client(
    "s3",
    endpoint_url="http://s3:9000",
    region_name="us-east-1",
    aws_access_key_id="app",
    aws_secret_access_key="new-secret",
)
copied = {each["Name"] for each in new.list_buckets()["Buckets"]}
for bucket in [each["Name"] for each in old.list_buckets()["Buckets"] if each["Name"] in copied]:
    try:
        policy = json.loads(old.get_bucket_policy(Bucket=bucket)["Policy"])
        policy.pop("ID", None)  # MinIO's spelling of Id
        new.put_bucket_policy(Bucket=bucket, Policy=json.dumps(policy))
    except ClientError as error:  # NoSuchBucketPolicy: the bucket is private
        print(bucket, error)
    for page in old.get_paginator("list_objects_v2").paginate(Bucket=bucket):
        for name in [each["Key"] for each in page.get("Contents", ())]:
            if tags := old.get_object_tagging(Bucket=bucket, Key=name)["TagSet"]:
                new.put_object_tagging(Bucket=bucket, Key=name, Tagging={"TagSet": tags})
