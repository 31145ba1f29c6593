"""Make a server start and respond as MinIO's operators and clients expect.

credentials.py       finds the root user where MinIO would
variables.py         the table that translates MinIO's other variables
cors.py              MinIO's default for CORS, which a bucket's rules replace
default_buckets.py   the public buckets of MINIO_DEFAULT_BUCKETS
startup_files.py     tells whether files of variables have changed since the start
options.py           the server's options that matter before it starts
probes.py            answers liveness probes during an import
steps.py             requests that only MinIO's clients send
slashes.py           object keys with a leading slash, on an imported volume
"""
