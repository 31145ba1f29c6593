"""The parts of the extension eviction, in the order in which to read them.

options.py      which buckets and sizes --evict accepts
uses.py         when each object was last used
listing.py      which files belong to a bucket, and how much space they take
trimming.py     which objects are deleted
schedule.py     when that happens
bucket.py       the threads that do it, and the requests that wait for them
versioning.py   how versioning is kept out
"""
