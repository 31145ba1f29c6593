"""Read what the extension usage has counted."""

import json

from support.servers import wait_until


def first_count(data, bucket):
    """Wait for the count at the server's start. A scrape of the metrics would count again."""
    path = data / ".usage" / bucket
    wait_until(lambda: path.exists() and path.read_text())
    return json.loads(path.read_text().splitlines()[0])
