"""Copy a MinIO volume into a data directory.

For `zs3 import-minio` and `zs3 server`:

    transfer.py           copies buckets and versions
    settings.py           a bucket's policy, lifecycle rules and versioning
    locks.py              Object Lock
    users.py              reads users, groups and service accounts, and suggests an --acl for them

Only for `zs3 server`:

    takeover.py           decides whether to import, and what to serve
    first_start.py        the steps of the import
    losses.py             what stops it
    server_transfer.py    event rules, Object Lock and quotas
    accounts.py           converts users, groups, policies and service accounts
    stored_variables.py   the settings of `mc admin config`
    inventory.py          tells whether MinIO has written to its volume since the import
"""
