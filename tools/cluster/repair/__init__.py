"""Repairing corrupted metadata.

One damaged node heals itself. Beyond that, a node only has to keep its files, stop, and say so.
recovery.py repairs the database of a running node. first_page.py and write_ahead_log.py mend a
database before it is opened."""
