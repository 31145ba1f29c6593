"""Fill buckets and page through their listings."""

import urllib.parse
from collections.abc import Iterable, Iterator

import zs3
from support.client import Answer, Client

type Page = tuple[list[str], list[str], bool]  # keys, common prefixes, whether more follow


def page_of(answer: Answer, encoded: bool = True) -> Page:
    decode = urllib.parse.unquote_plus if encoded else str
    keys = [decode(key) for key in answer.texts("Contents/Key")]
    prefixes = [decode(text) for text in answer.texts("CommonPrefixes/Prefix")]
    return keys, prefixes, answer.text("IsTruncated") == "true"


def walk(s3: Client, version: int, **parameters: object) -> Iterator[Page]:
    """Yield all pages of a listing."""
    following: dict[str, object] = {}
    while True:
        answer = s3.list(version, encoding_type="url", **(parameters | following))
        page = page_of(answer)
        yield page
        if not page[2]:
            return
        if version == 2:
            following = {"continuation_token": answer.text("NextContinuationToken")}
        elif parameters.get("delimiter"):
            following = {"marker": urllib.parse.unquote_plus(answer.text("NextMarker") or "")}
        else:
            following = {"marker": page[0][-1]}


def objects(keys: Iterable[str], prefix: str, marker: str) -> list[zs3.ObjectInfo]:
    """Return what Store.scan() should yield for a bucket with these keys."""
    found = [key for key in keys if key.startswith(prefix) and key > marker]
    return [zs3.ObjectInfo(key, 0, "", 0.0) for key in sorted(found, key=str.encode)]
