"""The full server: what it adds to zs3.py.

    assembly.py   its routes and steps, in order. Start here to find the code of a request.
    features/     one file for each further S3 feature
    policy/       the language of bucket policies and session policies
    serving/      connections, the server's own paths, the status report and the web console
    usage/        what uses the space of each folder, and when it is freed
    storage/      versions, several disks, caches and batches, on top of zs3.Files

Each of these imports only from those after it in this order: assembly.py, serving, usage,
features, policy, storage. The other files are small libraries for all of them.
"""
