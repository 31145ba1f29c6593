"""The storage of a standalone full server, on top of zs3.Files and zs3.FileStore.

store.py has the store, and files.py and versioned_files.py have its files. Most other files define
an object that those own, such as a cache, or the guard of a bucket's disk.
"""
