"""The parts of `zs3 backup` and `zs3 restore-backup`.

Both commands copy a data directory into a new directory, and change no file that they read:

    reader.py    opens the files of one object key as of one moment, while the server runs
    copier.py    writes or links each file, verifies the copy, and adds it to its bucket's Summary
    extras.py    copies the files that are not objects
    disks.py     checks and flushes the disk that receives the copy

A backup stores the summaries in its manifest, and a restore must arrive at the same summaries.

    catalog.py   the backups in a destination, their manifests, and which of them have expired
    records.py   what a data directory remembers about its backups, also for `zs3 status`
    source.py    whether a data directory and a destination belong together
    contents.py  what goes into a backup, and what makes it incomplete
    target.py    the directory that a restore fills
    changes.py   what a restore takes back in time, and which access keys it uses
"""
