"""Read what the extension usage has counted, and make its counts predictable."""

import contextlib
import json

from support.checksums import md5_base64
from support.servers import wait_until

EXACT_SECONDS = 30  # a scrape does not wait for a slow machine, but the periodic count takes longer

# On a busy machine, a count can take so long that a small bucket is treated as a large bucket,
# where a deletion frees quota only later. With this prelude, an upload waits for the next count.
PATIENT_UPLOADS = f"""
import importlib
package = "zs3_tools.extensions"
importlib.import_module(package + "._usage.quota").MAX_PAUSE_SECONDS = {EXACT_SECONDS}"""
# With this prelude, a report waits for the recount of its small buckets, even on a slow machine.
PATIENT_REPORTS = f"""
import importlib
importlib.import_module("zs3_tools.extensions._usage.counts").MAX_WAIT_SECONDS = {EXACT_SECONDS}"""
# A node does not count again while it rests after a count. With this prelude, it never rests.
NO_REST = 'importlib.import_module(package + "._usage.counts").REST_FACTOR = 0'


def stored_count(data, bucket):
    """Wait until a bucket has a count, and return it. A scrape of the metrics would count again."""
    found = []

    def read():
        with contextlib.suppress(FileNotFoundError, ValueError):  # it is being written
            found.append(json.loads((data / ".usage" / bucket).read_text().partition("\n")[0]))
        return found and found[-1]["at"]  # a deletion or a claim also creates the file

    wait_until(read)
    return found[-1]


def folder_usage(s3, prefix="", **parameters):
    """Return the result of GET ?zs3-usage."""
    answer = s3.on_bucket("GET", {"zs3-usage": "", "prefix": prefix} | parameters).ok()
    return json.loads(answer.body.splitlines()[-1])["usage"]


def figures(current=(), noncurrent=(), uploads=()):
    """Return the fields of a report for objects, versions and uploads of these sizes."""
    return {
        "bytes": sum(current) + sum(noncurrent) + sum(uploads),
        "current": len(current),
        "current_bytes": sum(current),
        "noncurrent": len(noncurrent),
        "noncurrent_bytes": sum(noncurrent),
        "uploads": len(uploads),
        "upload_bytes": sum(uploads),
    }


def set_rules(s3, *rules):
    """Give a bucket enabled lifecycle rules with these elements."""
    text = "".join(f"<Rule><Status>Enabled</Status>{rule}</Rule>" for rule in rules)
    document = f"<LifecycleConfiguration>{text}</LifecycleConfiguration>".encode()
    s3.on_bucket("PUT", "lifecycle", document, {"content-md5": md5_base64(document)}).ok()


def noncurrent_days(days, newer=0):
    """Return the action of a lifecycle rule that expires noncurrent versions."""
    kept = f"<NewerNoncurrentVersions>{newer}</NewerNoncurrentVersions>" if newer else ""
    text = f"<NoncurrentDays>{days}</NoncurrentDays>{kept}"
    return f"<NoncurrentVersionExpiration>{text}</NoncurrentVersionExpiration>"
