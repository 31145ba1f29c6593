"""What uses a bucket's space, folder by folder, for `zs3 usage` and the web console.

folders.py    the request, which adds up the entries of each folder
entries.py    finds those entries: objects, noncurrent versions and uploads
forecast.py   when the server will delete each of them
figures.py    the three figures of every report
"""
