"""The steps of `zs3 restore`. This package is private.

options.py         holds the command's options
buckets.py         restores each bucket, and hands its keys to threads
source.py          lists and reads a bucket on the S3 server
keys.py            restores one key: what it copies, keeps, repairs or removes
history.py         matches the local and the remote versions of a key
download.py        downloads and verifies one object
destination.py     reads and changes a bucket in the data directory
configuration.py   copies bucket configuration and locks
protections.py     copies the part of them that needs no option
report.py          counts and prints the result
"""
