"""The parts of `zs3 convert`, which has one law.

Every client gets the same answers from the cluster as from the old server, and nothing expires or
unlocks earlier. Where both cannot be had, the second rule wins, and the command names the change.

    conversion.py     the steps of a run
    progress.py       the progress line of each step
    old_directory.py  checks and lists the old server's files, and notices if they change
    minio_imports.py  whether the old server had MinIO's rules
    queues.py         the changes that still wait for the mirror or a webhook
    buckets.py        copies each bucket, and names every fault
    histories.py      reads a key's versions, and names them in the order that a cluster needs
    deadlines.py      keeps locks and lifecycle rules from taking effect earlier
    contents.py       verifies an object, and stores its content as a cluster does
    first_node.py     writes and verifies the node's database
    differences.py    names what the cluster does not get, and the next steps

The new directory is checked, marked and flushed by _copying/new_directory.py.
"""
