"""The features of the aws extension. This package is private.

To compare a test server with Amazon S3, run the tests of localstack/localstack (commit 8b9a79f05)
that are marked `aws_validated`, whose responses were recorded there: test_s3.py, test_s3_api.py,
test_s3_cors.py, test_s3_list_operations.py and test_s3_preconditions.py. Leave out tests that need
other services, accounts or host names. Ignore request IDs, dates, the Server header, the framing of
bodies and the ETags of encrypted objects. zs3 was adjusted to these recordings, so other requests
match less often.
"""
