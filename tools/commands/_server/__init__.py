"""The code of `zs3 server`, which also runs in the container image (tools/image).

credentials.py   finds the root user where MinIO would
variables.py     the table that translates MinIO's other variables
steps.py         requests that only MinIO's clients send
slashes.py       object keys with a leading slash, on a volume that was MinIO's
takeover.py      imports MinIO's volume at the first start
inventory.py     tells whether MinIO has written to its volume since
container.py     the image's programs zs3 and minio
"""
