"""Remembers the object keys of uploads, so that each page of their listing reads few records."""

import functools

from zs3 import Store, find_upload

MAX_UPLOAD_CACHES = 1000  # buckets


@functools.lru_cache(maxsize=MAX_UPLOAD_CACHES)
def _upload_keys(_bucket: str) -> dict[str, str]:
    """Return a bucket's cache of object keys by upload ID. An ID's object key never changes."""
    return {}


def remembered_places(store: Store, bucket: str) -> set[tuple[str, str]]:
    """Return the object key and the ID of each upload, reading only the records of new uploads."""
    keys = _upload_keys(bucket)
    current = store.upload_ids(bucket)
    for finished in keys.copy().keys() - current:
        keys.pop(finished, None)  # another listing may have done so
    places = set()
    for upload_id in current:
        key = keys.get(upload_id)
        if key is None and (upload := find_upload(store, bucket, upload_id)):
            key = keys[upload_id] = upload.key
        if key is not None:
            places.add((key, upload_id))
    return places
