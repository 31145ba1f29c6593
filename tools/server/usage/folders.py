"""GET /bucket?zs3-usage: the figures of each folder below a prefix.

A count can take minutes, and any worker may get a client's next request. So there is one response,
with a line of JSON for each report of progress, and a last line with the result or the error.
"""

import heapq
import math
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from zs3 import (
    ANYONE,
    MAX_KEY_BYTES,
    ClientDisconnected,
    Request,
    Response,
    S3Error,
    Store,
    Stream,
    as_s3_error,
    authorize,
    common_prefix,
    encode_chunk,
    invalid,
    iso_date,
    json_text,
)

from ..features.access_decisions import may
from ..storage.clock import DAY_SECONDS
from .entries import Entry, find_entries
from .figures import NOTHING, Figures, total_of
from .forecast import Forecast

USAGE = "zs3-usage"  # the sub-resource
MAX_USAGE_FOLDERS = 1000
PROGRESS_SECONDS = 0.5
# An action -> the fields that a client gets only if it may also list what they count.
LISTED_BY = {
    "ListBucketVersions": ("noncurrent", "noncurrent_bytes"),
    "ListBucketMultipartUploads": ("uploads", "upload_bytes"),
}

type Json = dict[str, Any]


def get_usage(store: Store, request: Request) -> Response:
    """Start a count. Raises AccessDenied, InvalidArgument or NoSuchBucket."""
    prefix = request.query.get("prefix", "")
    wants_forecast = request.query.get("forecast", "false")
    if request.credential is ANYONE:
        raise S3Error("AccessDenied").because("Counting a bucket needs credentials.")
    # A policy may allow only listings with a delimiter, but a count covers all levels.
    listing = replace(request, query={"prefix": prefix} if "prefix" in request.query else {})
    authorize(store, listing, "ListBucket")
    if prefix[-1:] not in ("", "/") or len(prefix.encode()) > MAX_KEY_BYTES:
        raise invalid("prefix", prefix, "The prefix must be a folder's name, with a final slash.")
    if wants_forecast not in ("true", "false"):
        raise invalid("forecast", wants_forecast, "The forecast must be true or false.")
    if wants_forecast == "true" and not request.credential.is_root():
        raise S3Error("AccessDenied", "A forecast needs the credentials of an admin.")
    store.stat_bucket(request.bucket)
    denied = [action for action in LISTED_BY if not may(store, listing, action)]
    tally = Tally(prefix, [name for action in denied for name in LISTED_BY[action]])
    forecast = Forecast(request) if wants_forecast == "true" else None
    headers = {
        "Content-Type": "application/x-ndjson",
        "Cache-Control": "no-store",
        "X-Accel-Buffering": "no",  # for nginx
    }
    request.headers["connection"] = "close"  # see the end of Counting.chunks
    if request.version == "HTTP/1.1":
        headers["Transfer-Encoding"] = "chunked"
    return Response(200, headers, Stream(Counting(request, tally, forecast), 0, sys.maxsize))


class Counting:
    """The Content of the response. The count goes on only for as long as the client reads."""

    def __init__(self, request: Request, tally: Tally, forecast: Forecast | None) -> None:
        self._request = request
        self._tally = tally
        self._forecast = forecast

    def chunks(self, start: int, length: int) -> Iterator[bytes]:
        encode = encode_chunk if self._request.version == "HTTP/1.1" else bytes
        try:
            for message in self._messages():
                yield encode(f"{json_text(message)}\n".encode())
        except (S3Error, OSError) as failure:
            error = as_s3_error(failure, self._request)
            message = {"error": {"code": error.code, "message": error.message}}
            yield encode(f"{json_text(message)}\n".encode())
        yield encode(b"")
        raise ClientDisconnected  # or the connection would wait for `length` bytes

    def close(self) -> None:
        """There is nothing to release."""

    def _messages(self) -> Iterator[Json]:
        request = self._request
        tally = self._tally
        due = time.monotonic() + PROGRESS_SECONDS
        for entry in find_entries(request.store, request.bucket, tally.prefix, self._forecast):
            tally.add(entry)
            if time.monotonic() > due:
                yield {"counted": tally.counted}
                due = time.monotonic() + PROGRESS_SECONDS
        usage = {"bucket": request.bucket, "prefix": tally.prefix, **tally.folders()}
        if self._forecast:
            usage["forecast"] = tally.forecast(request.settings.now())
            usage["forecast"]["noncurrent_rule"] = self._forecast.expires_versions(tally.prefix)
        yield {"usage": usage}


class Tally:
    """Adds up entries that are sorted by key, and remembers only the largest folders."""

    def __init__(self, prefix: str, hidden: list[str]) -> None:
        self.prefix = prefix
        self.counted = 0
        self._hidden = hidden  # the fields of Figures that the client may not know
        self._top_level = NOTHING
        self._folder = ""  # the folder of the latest entry in a folder
        self._in_folder = NOTHING
        self._largest: list[tuple[int, str, Figures]] = []  # a heap of size, folder and figures
        self._others = NOTHING
        self._other_folders = 0
        self._by_day: defaultdict[float, Figures] = defaultdict(Figures)  # infinity: never freed
        self._locked = NOTHING

    def add(self, entry: Entry) -> None:
        """Add an entry. Even the name of a folder can come from an entry that is hidden."""
        figures = entry.figures
        if self._hidden and any(getattr(figures, name) for name in self._hidden):
            return
        self.counted += figures.items
        day = entry.freed // DAY_SECONDS if entry.freed < math.inf else math.inf
        self._by_day[day] = self._by_day[day].plus(figures)
        if entry.is_locked:
            self._locked = self._locked.plus(figures)
        folder = common_prefix(entry.key, self.prefix, "/")
        if not folder:
            self._top_level = self._top_level.plus(figures)
        elif folder == self._folder:
            self._in_folder = self._in_folder.plus(figures)
        else:
            self._end_folder()
            self._folder = folder
            self._in_folder = figures

    def folders(self) -> Json:
        """Return the figures of all folders, after the last entry."""
        self._end_folder()
        largest = sorted(self._largest, key=lambda row: (-row[0], row[1]))
        return {
            "total": self._shown(total_of(self._by_day.values())),
            "folders": [{"prefix": name, **self._shown(figures)} for _, name, figures in largest],
            "other_folders": {"folders": self._other_folders, **self._shown(self._others)},
            "top_level": self._shown(self._top_level),
        }

    def forecast(self, now: float) -> Json:
        """Return what is freed on each day. What is overdue counts for today."""
        days: defaultdict[float, Figures] = defaultdict(Figures)
        for due, figures in sorted(self._by_day.items()):
            day = max(due, now // DAY_SECONDS)
            days[day] = days[day].plus(figures)
        kept = days.pop(math.inf, NOTHING)
        return {
            "days": [
                {"date": iso_date(day * DAY_SECONDS)[:10], **self._shown(figures)}
                for day, figures in days.items()
            ],
            "kept": self._shown(kept),
            "locked": self._shown(self._locked),
        }

    def _end_folder(self) -> None:
        if self._in_folder == NOTHING:  # an empty directory is no folder
            return
        heapq.heappush(self._largest, (self._in_folder.size, self._folder, self._in_folder))
        self._in_folder = NOTHING
        if len(self._largest) > MAX_USAGE_FOLDERS:
            self._others = self._others.plus(heapq.heappop(self._largest)[2])
            self._other_folders += 1

    def _shown(self, figures: Figures) -> Json:
        return figures.as_json() | dict.fromkeys(self._hidden)
