"""What the status pages and health checks say. Nothing here changes any data.

overview.py judges this node, and cluster_status.py and zones.py judge the whole cluster."""
