"""Read a volume of MinIO or RustFS.

errors.py        the reason why something is not copied
msgpack.py       the encoding of MinIO's metadata
metadata.py      the versions of an object on one drive, from xl.meta, xl.json or fs.json
names.py         checks what becomes a path or a header
erasure.py       rebuilds the shards of missing drives
compression.py   decompresses objects
volume.py        the buckets, objects and content of all drives together
"""
