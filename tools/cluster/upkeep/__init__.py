"""The background jobs that look after a node's disk.

They verify the metadata (audit.py) and the blocks (scrub.py), and make room (reclaim.py)."""
