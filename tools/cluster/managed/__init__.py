"""The cluster and the store that a node runs, and the base class of its background jobs.

They connect zs3_dist.py with the phases, the status and the server."""
