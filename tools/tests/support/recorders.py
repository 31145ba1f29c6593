"""A recorder and its target in this process. The recorder's bucket holds five clips."""

import os

from support.eviction import KIB
from support.mirror_site import Site, contents

KEEP = "?evicted=keep"
UNSENT = "may not have been sent"
CLIP_BYTES = 180 * KIB  # five fit into 90% of a MiB, even if their metadata takes a block


def is_upload(request):
    return request.method == "PUT" and request.path.count("/") > 1


class Recorder(Site):
    """`query` is added to the target's URL."""

    def __init__(self, top, query="", **options):
        super().__init__(top, evict="photos=1M", **options)
        self.options["mirror"] = self.url + query
        self.start()

    def record(self, prefix, count):
        """Upload new clips, and return them by key, oldest first."""
        clips = {f"{prefix}{number:03}": os.urandom(CLIP_BYTES) for number in range(count)}
        self.put(**clips)
        return clips

    def cut_off(self):
        """Begin an outage, and let the recorder notice it."""
        self.reject("ServiceUnavailable")
        self.wait()
        assert self.mirror()["online"] is False

    def reconnect(self):
        self.heal()
        self.wait(60)

    def mirror(self):
        return self.status()["mirror"]

    def own_files(self):
        """Return the size of each file that the mirror keeps."""
        paths = [*self.data.glob(".mirror/**/*"), *self.data.glob(".replaced/**/*")]
        return {path: path.stat().st_size for path in paths if path.is_file()}

    def requests_during(self, action):
        """Return the operation and the key of each request that the target gets."""
        requests = []
        self.target.set_gate(requests.append)
        action()
        self.heal()
        return [(request.operation, request.key) for request in requests]

    def assert_same(self):
        """Both sides have the same objects, and at most the warning of losses is left."""
        assert contents(self.there) == contents(self.here)
        mirror = self.mirror()
        assert mirror["caught_up"] and all(UNSENT in text for text in mirror["problems"])
