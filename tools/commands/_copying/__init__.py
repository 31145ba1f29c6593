"""What `zs3 backup`, `zs3 restore-backup` and `zs3 convert` share to copy a server's data.

These modules work without blake3:

    layout.py         what becomes of each hidden name in a data directory
    listing.py        lists a data directory once, and names what it has to leave out
    disks.py          checks and flushes the disk that receives the copy
    new_directory.py  the directory that a restore or a conversion fills
    errors.py         the failures of the commands, and their messages

These modules import zs3_dist:

    cluster_files.py  the database and the blocks, in a backup or in a node's directory
    new_cluster.py    makes a database the only node of a new cluster
"""
