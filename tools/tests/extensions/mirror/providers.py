"""What providers do differently from Amazon S3, as changes to the responses of a zs3 target."""

import hashlib
import re
from urllib.parse import parse_qsl, quote, quote_plus, unquote_plus, urlencode
from xml.sax.saxutils import escape

ENTRY = re.compile(r"<(Version|DeleteMarker|Contents)>.*?</\1>")
SUFFIX = "[minio_cache:v2,return:]"
MARKERS = {
    "plain": str,  # Ceph 16
    "encoded": quote_plus,
    "percent": quote,
    "suffix": lambda key: quote_plus(key + SUFFIX),
}
ORDERS = {"sorted": str.encode, "unsorted": lambda key: hashlib.md5(key.encode()).digest()}


def without_entries(answered):
    """Like MinIO for the keys below an object, list nothing."""
    is_listing = b"<ListVersionsResult" in answered.body or b"<ListBucketResult" in answered.body
    body = ENTRY.sub("", answered.body.decode()).encode() if is_listing else answered.body
    return answered._replace(body=body)


def with_version_id(answered):
    """Like OVHcloud and Storj, give each object a version ID, also without versioning."""
    invented = {"x-amz-version-id": "1767225600.123456"} if "etag" in answered.headers else {}
    return answered._replace(headers=invented | answered.headers)


def place_of(entry):
    key, version = (re.search(f"<{name}>(.*?)<|$", entry)[1] for name in ("Key", "VersionId"))
    return unquote_plus(key), version or ""


def paging(provider, size, marker="encoded", order="sorted", overlaps=False):
    """Return an `answer` with its own pages. With `overlaps`, a page repeats the last entry."""

    def answer(asked):
        path, _, text = asked.target.partition("?")
        query = dict(parse_qsl(text, keep_blank_values=True))
        if "encoding-type" not in query:
            return provider.forward(asked)
        kind = {"versions": ""} if "versions" in query else {}
        whole = urlencode(
            kind | {"encoding-type": "url", "prefix": query["prefix"]}, quote_via=quote
        )
        answered = provider.forward(asked._replace(target=f"{path}?{whole}"))
        if answered.status != 200:
            return answered
        rank = ORDERS[order]
        entries = [each[0] for each in ENTRY.finditer(answered.body.decode())]
        entries.sort(key=lambda entry: rank(place_of(entry)[0]))
        key = query.get("key-marker") or query.get("marker") or query.get("start-after", "")
        if key and marker == "suffix" and "start-after" not in query:
            assert key.endswith(SUFFIX)  # or MinIO can end its listing early
        key = key.removesuffix(SUFFIX)
        place = key, query.get("version-id-marker", "")
        if place in (places := [*map(place_of, entries)]):
            entries = entries[places.index(place) + (not overlaps) :]
        elif key:
            entries = [each for each in entries if rank(place_of(each)[0]) > rank(key)]
        page = entries[:size]
        rest = "<IsTruncated>false</IsTruncated>"
        if len(entries) > size:
            key, version = place_of(page[-1])
            name = "NextKeyMarker" if kind else "NextMarker"
            rest = f"<IsTruncated>true</IsTruncated><{name}>{escape(MARKERS[marker](key))}</{name}>"
            rest += f"<NextVersionIdMarker>{version}</NextVersionIdMarker>"
        root = "ListVersionsResult" if kind else "ListBucketResult"
        body = f"<{root}><EncodingType>url</EncodingType>{rest}{''.join(page)}</{root}>"
        return answered._replace(body=body.encode())

    return answer


def paging_like_seaweedfs(provider, size):
    """Return an `answer` that collects versions directory by directory, and then sorts the page."""

    def answer(asked):
        path, _, text = asked.target.partition("?")
        query = dict(parse_qsl(text, keep_blank_values=True))
        answered = provider.forward(
            asked._replace(target=f"{path}?versions&prefix={quote(query['prefix'], '')}")
        )
        entries = [each[0] for each in ENTRY.finditer(answered.body.decode())]
        if marker := query.get("key-marker"):
            entries = entries[
                [*map(place_of, entries)].index((marker, query["version-id-marker"])) + 1 :
            ]
        collected = sorted(entries, key=lambda entry: place_of(entry)[0].split("/"))[: size + 1]
        page = sorted(collected, key=entries.index)[:size]
        rest = ""
        if len(collected) > size:
            key, version = place_of(page[-1])
            rest = f"<IsTruncated>true</IsTruncated><NextKeyMarker>{key}</NextKeyMarker>"
            rest += f"<NextVersionIdMarker>{version}</NextVersionIdMarker>"
        body = f"<ListVersionsResult>{rest}{''.join(page)}</ListVersionsResult>"
        return answered._replace(body=body.encode())

    return answer
