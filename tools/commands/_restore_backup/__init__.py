"""The parts of `zs3 restore-backup`. This package is private.

A restore fills a new directory, and must arrive at the summaries in the backup's manifest:

    restoring.py           the steps of a restore
    standalone_restore.py  what those steps do for a standalone server
    current_keys.py        which access keys it uses
    going_back.py          what a restore takes back in time
    cluster_restore.py     makes the first node of a new cluster

_backup/ has the format of a backup, and copies its files.
"""
