"""The code of `zs3 import-minio`.

Reading a volume:

    errors.py        the reason why something is not copied
    msgpack.py       the encoding of MinIO's metadata
    metadata.py      the versions of an object on one drive, from xl.meta, xl.json or fs.json
    names.py         checks what becomes a path or a header
    erasure.py       rebuilds the shards of missing drives
    compression.py   decompresses objects
    volume.py        the buckets, objects and content of all drives together

Translating what it contains:

    policies.py      what the statements of MinIO's policies apply to
    dialect.py       rewrites statements that would allow more in zs3
    locks.py         Object Lock
    settings.py      a bucket's policy, lifecycle rules and versioning
    roles.py         the role that a user's policies cover
    users.py         users, groups and service accounts, and the --acl option for them

Writing the data directory:

    transfer.py      copies buckets and versions

tools/from_minio.py is generated from these files and the shared files that they import. After a
change, run tools/dev/bundle_importer.py.
"""
