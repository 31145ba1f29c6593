"""Show what fills the buckets: current objects, noncurrent versions and incomplete uploads.

Like `du`, this shows the largest folders. It then says what the lifecycle rules will free and when,
and how to free the rest. It changes nothing. The server counts, so it must be running, and the
command finds it as `zs3 status` does.

Exit status: 0 if everything was counted, 1 if not, 2 for invalid arguments."""

import json
import re
import shlex
import sys
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

from zs3 import MAX_KEY_BYTES, is_bucket_name

from ..program.progress import ProgressLine
from ..server.formatting import format_bytes, plural, printable
from ..server.usage.figures import NOTHING, Figures, total_of
from ._command_line.admin_client import AdminClient, ServerError, add_server_options
from ._command_line.arguments import new_parser, parse_options

FOLDERS_OF_ONE = 20  # how many folders are shown if the command names a bucket,
FOLDERS_OF_EACH = 3  # and otherwise
MAX_DAYS = 5  # the later days of a forecast share one line
LOG_SECONDS = 10.0  # between lines of progress, if they don't go to a terminal
HEADINGS = "total", "current", "noncurrent", "incomplete"
COLUMN_CHARS = 13
RULE_DAYS = 30
MC_SOURCE = "the package minio-client on conda-forge"  # Debian's package mc is another program
UNSAFE_PATH = re.compile(r"/\.{0,2}/|\\")  # what mc may shorten, as if it were a file's path

type Usage = dict[str, Any]  # the result of GET /bucket?zs3-usage


def parse_place(text: str) -> tuple[str, str]:
    """Return the bucket and the prefix in BUCKET[/FOLDER]. Raises ValueError."""
    bucket, _, folder = text.removeprefix("s3://").partition("/")
    prefix = folder if folder[-1:] in ("", "/") else f"{folder}/"
    if not is_bucket_name(bucket):
        raise ValueError("expected a bucket, or a folder in it, such as photos or photos/2026")
    try:
        size = len(prefix.encode())
    except UnicodeError:
        raise ValueError("the folder's name is not valid UTF-8") from None
    if size > MAX_KEY_BYTES:
        raise ValueError(f"the folder's name is longer than {MAX_KEY_BYTES:,} bytes")
    return bucket, prefix


def count(client: AdminClient, bucket: str, prefix: str) -> Usage:
    """Have the server count a folder, and show its progress. Raises ServerError."""
    counted = 0
    progress = ProgressLine(lambda _: f"{bucket}: {counted:,} counted", LOG_SECONDS)
    try:
        for message in client.usage(bucket, prefix):
            if "usage" in message:
                return dict(message["usage"])
            if "error" in message:
                raise ServerError(f"The count has failed: {message['error']['message']}")
            counted = message.get("counted", counted)
            progress.update()
    finally:
        progress.clear()
    raise ServerError(f"{client.url} broke off the count. Check the server's log.")


def all_buckets(client: AdminClient) -> list[tuple[str, str]]:
    """Return each bucket with an empty prefix. Raises ServerError."""
    names = client.status()["buckets"]
    if names is None:
        raise ServerError("The buckets cannot be listed. Run `zs3 status` to see why.")
    return [(name, "") for name in names]


def collect(client: AdminClient, place: tuple[str, str] | None) -> dict[str, Any]:
    """Return the usage of a place or of all buckets, largest first, and what went wrong."""
    buckets = []
    problems = []
    try:
        places = [place] if place else all_buckets(client)
    except ServerError as error:
        return {"url": client.url, "buckets": [], "problems": [str(error)]}
    for bucket, prefix in places:
        try:
            buckets.append(count(client, bucket, prefix))
        except ServerError as error:
            problems.append(str(error) if place else f"{bucket} was not counted: {error}")
    buckets.sort(key=lambda usage: -usage["total"]["bytes"])
    return {"url": client.url, "buckets": buckets, "problems": problems}


# --- The table ---


def place_of(usage: Usage) -> str:
    """Return BUCKET/ or BUCKET/FOLDER/."""
    return f"{usage['bucket']}/{usage['prefix']}"


def table_line(cells: list[str], name: str) -> str:
    return "".join(f"{cell:>{COLUMN_CHARS}}" for cell in cells) + f"  {name}"


def figures_line(row: dict[str, Any], name: str) -> str:
    """Return a line of the table. A bucket policy can hide a figure even from an admin."""
    sizes = [row[field] for field in ("bytes", "current_bytes", "noncurrent_bytes", "upload_bytes")]
    cells = ["denied" if size is None else format_bytes(size) if size else "-" for size in sizes]
    return table_line(cells, name)


def folder_lines(usage: Usage, limit: int) -> Iterator[str]:
    """Yield the total, and then rows that add up to it."""
    yield figures_line(usage["total"], place_of(usage))
    if not usage["folders"]:
        return
    rows = [(row, f"{usage['bucket']}/{row['prefix']}") for row in usage["folders"][:limit]]
    if Figures.from_json(usage["top_level"]) != NOTHING:
        rows.append((usage["top_level"], "(not in a folder)"))
    rows.sort(key=lambda pair: -pair[0]["bytes"])
    if rest := usage["folders"][limit:]:
        others = total_of(map(Figures.from_json, [*rest, usage["other_folders"]]))
        hidden = {name: None for name, value in usage["total"].items() if value is None}
        number = len(rest) + usage["other_folders"]["folders"]
        rows.append((others.as_json() | hidden, f"({plural(number, 'smaller folder')})"))
    for row, name in rows:
        yield figures_line(row, f"  {name}")


# --- Freeing the space ---


def forecast_lines(forecast: dict[str, Any]) -> Iterator[str]:
    """Yield what the server will free by itself, and what it can't."""
    days = forecast["days"]
    rows = [(f"on {day['date']}", Figures.from_json(day)) for day in days]
    if len(days) > MAX_DAYS:
        later = total_of(map(Figures.from_json, days[MAX_DAYS - 1 :]))
        rows[MAX_DAYS - 1 :] = [(f"later, until {days[-1]['date']}", later)]
    for when, figures in rows:
        yield f"Expires {when}: {figures.describe()}"
    if (unused := never_freed(forecast)) != NOTHING:
        yield f"Never expires: {unused.describe()}"
    if (locked := Figures.from_json(forecast["locked"])) != NOTHING:
        yield f"Protected by Object Lock: {locked.describe()}"


def never_freed(forecast: dict[str, Any]) -> Figures:
    """Return the noncurrent versions and uploads that will stay. Current objects are meant to."""
    return Figures.from_json(forecast["kept"])._replace(current=0, current_bytes=0)


def freeing_commands(usage: Usage) -> Iterator[tuple[str, str]]:
    """Yield what each command does, and the command."""
    forecast = usage["forecast"]
    total = Figures.from_json(usage["total"])
    target = shlex.quote(f"zs3/{place_of(usage)}")
    # mc also removes delete markers, which would undelete an object whose version is locked.
    if total.noncurrent and not forecast["locked"]["noncurrent"]:
        yield (
            "Delete all noncurrent versions now. This cannot be undone:",
            f"mc rm --recursive --force --versions --non-current {target}",
        )
    if total.uploads:
        yield (
            "Abort all incomplete uploads now, even if they are still running:",
            f"mc rm --recursive --force --incomplete {target}",
        )
    if never_freed(forecast).noncurrent and not forecast["noncurrent_rule"]:
        prefix = f" --prefix={shlex.quote(usage['prefix'])}" if usage["prefix"] else ""
        yield (
            f"Add a rule that expires unlocked noncurrent versions after {RULE_DAYS} days:",
            f"mc ilm rule add --noncurrent-expire-days={RULE_DAYS}{prefix} zs3/{usage['bucket']}",
        )


def can_be_freed(usage: Usage) -> bool:
    """Return whether a place has noncurrent versions that are not locked, or uploads."""
    total = Figures.from_json(usage["total"])
    locked = Figures.from_json(usage["forecast"]["locked"])
    return bool(total.uploads or total.noncurrent > locked.noncurrent)


def advice_lines(url: str, usage: Usage) -> Iterator[str]:
    """Yield the ways to free the space of one bucket or folder."""
    if can_be_freed(usage):
        yield ""
        yield "To free space, sign in to the web console as an admin:"
        yield f"  {url}/#/{quote(place_of(usage))}?space"
    commands = list(freeing_commands(usage))
    if not commands or not usage["prefix"].isprintable() or UNSAFE_PATH.search(place_of(usage)):
        return
    yield ""
    yield f"With MinIO's client ({MC_SOURCE}), first fill in an admin's credentials:"
    # An alias that the user already has could lead to another server. A secret needs the quotes.
    yield f"  export MC_HOST_zs3='{url.replace('//', '//ACCESS_KEY:SECRET_KEY@')}'"
    for purpose, command in commands:
        yield purpose
        yield f"  {command}"


def screen_lines(report: dict[str, Any], is_named: bool) -> Iterator[str]:
    """Yield the table and the forecasts. Only a place that is named gets commands."""
    buckets = report["buckets"]
    if is_named and buckets[0]["prefix"] and Figures.from_json(buckets[0]["total"]) == NOTHING:
        yield f"There is nothing in the folder {place_of(buckets[0])}"
        return
    yield table_line(list(HEADINGS), "").rstrip()
    for usage in buckets:
        yield from folder_lines(usage, FOLDERS_OF_ONE if is_named else FOLDERS_OF_EACH)
    for usage in buckets:
        if lines := list(forecast_lines(usage["forecast"])):
            yield ""
            yield place_of(usage)
            yield from (f"  {line}" for line in lines)
    if is_named:
        yield from advice_lines(report["url"], buckets[0])
    elif any(can_be_freed(usage) or any(freeing_commands(usage)) for usage in buckets):
        yield ""
        yield "`zs3 usage BUCKET` shows more folders, and how to free space."


def main(arguments: list[str]) -> int:
    """Run `zs3 usage`, and return its exit status."""
    parser = new_parser("zs3 usage", __doc__)
    parser.add_argument("place", nargs="?", metavar="BUCKET[/FOLDER]", help="(all buckets)")
    add_server_options(parser)
    parser.add_argument("--json", action="store_true", help="print up to 1,000 folders as JSON")
    options = parse_options(parser, arguments)
    try:
        place = None if options.place is None else parse_place(options.place)
        client = AdminClient(options)
    except ValueError as error:
        parser.error(str(error))
    report = collect(client, place)
    if options.json:
        print(json.dumps(report, indent=2))
        return 1 if report["problems"] else 0
    if report["buckets"]:
        print("\n".join(map(printable, screen_lines(report, place is not None))))
    elif not report["problems"]:
        print("There are no buckets.")
    for problem in report["problems"]:
        print(f"zs3 usage: {printable(problem)}", file=sys.stderr)
    return 1 if report["problems"] else 0
