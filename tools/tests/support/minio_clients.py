"""MinIO's Python clients, for tests of `zs3 server` and of the real MinIO."""

import json

from minio import Minio, MinioAdmin
from minio.credentials import StaticProvider
from minio.error import MinioAdminException

from support.commands import ZS3, started
from support.real_minio import ROOT, SECRET


def running_zs3(directory, *flags, **variables):
    """Start `zs3 server` with the same root user as running_minio()."""
    command = (*ZS3, "server", "--quiet", "--no-fsync", "--address=127.0.0.1:0", *flags)
    own = {"ZS3_WORKERS": "1", "HOME": str(directory.parent)}
    return started(*command, str(directory), **ROOT | own | variables)


def admin_client(server, user="root", secret=SECRET, region=""):
    keys = StaticProvider(user, secret)
    endpoint = f"127.0.0.1:{server.port}"
    return MinioAdmin(endpoint=endpoint, credentials=keys, region=region, secure=False)


def s3_client(server, user="root", secret=SECRET):
    keys = {"access_key": user, "secret_key": secret}
    return Minio(endpoint=f"127.0.0.1:{server.port}", **keys, secure=False, region="us-east-1")


def admin_error(call, *arguments, **options):
    """Return the status, the code and the message of a call's error, or None if it succeeds."""
    try:
        call(*arguments, **options)
    except MinioAdminException as error:
        status, body = str(error).split("Status: ")[1].split(", Body: ", 1)
        fields = json.loads(body)
        return int(status), fields["Code"], fields["Message"]
    return None
