"""The code of `zs3 server`, which also runs in the container image (tools/image).

Every start:

    credentials.py         finds the root user where MinIO would
    variables.py           the table that translates MinIO's other variables
    default_buckets.py     the public buckets of MINIO_DEFAULT_BUCKETS
    options.py             the server's options that matter before it starts
    steps.py               requests that only MinIO's clients send
    container.py           the image's programs zs3 and minio

The import of MinIO's volume:

    takeover.py            decides whether to import, and what to serve
    first_start.py         the steps of the import
    losses.py              what stops it
    probes.py              answers liveness probes meanwhile
    server_transfer.py     event rules, Object Lock and quotas
    accounts.py            users, groups, policies and service accounts
    stored_variables.py    the settings of `mc admin config`

Serving an imported volume:

    inventory.py           tells whether MinIO has written to its volume since
    slashes.py             object keys with a leading slash
    imported_policies.py   versions and client addresses, as MinIO's policies saw them
"""
