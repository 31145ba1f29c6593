"""restic backs up to a cluster with an append-only key from the chart's values."""

import re
import shutil
from pathlib import Path

from .namespace import Application, Failed, Namespace, expect
from .steps import CHART, basic_values, expect_healthy, wait_for_rollout

KEY = {"buckets": ["backups"], "role": "append-only", "prefix": "laptop/"}
BACK_UP = """
    cd /work
    export RESTIC_REPOSITORY=s3:$AWS_ENDPOINT_URL/backups/laptop RESTIC_PASSWORD=check HOME=/work
    ./restic init
    ./restic backup boto3 botocore
    ./restic backup botocore
    ./restic forget --group-by= --keep-last=1 --prune
    ./restic check --read-data
    ./restic restore latest --target=restored
    diff --recursive botocore restored/botocore
"""
PUBLIC = "--header 'x-amz-acl: public-read'"


def curl(space: Namespace, path: str, options: str = "") -> str:
    """Return the response to a request with the application's key, including its headers."""
    login = '--aws-sigv4 aws:amz:us-east-1:s3 --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY"'
    return space.shell("application", f'curl -si {login} {options} "$AWS_ENDPOINT_URL{path}"')


def expect_limits(space: Namespace, application: Application) -> None:
    admin = "admin:" + space.secret("s3-zs3")["root-password"]
    expect(
        application.status_of("PUT", "/backups/desktop/a", admin) == 200, "the admin can't write"
    )
    config = "/backups/laptop/config"
    (version,) = re.findall(r"x-amz-version-id: (\S+)", curl(space, config, "--head"))
    for path, options in (
        (f"{config}?versionId={version}", "--request DELETE"),
        (f"{config}?acl=", f"--request PUT {PUBLIC}"),
        ("/backups?policy=", "--request PUT"),
        ("/backups?versioning=", "--request PUT"),
        ("/backups?lifecycle=", "--request PUT"),
        ("/backups", ""),
        ("/backups/desktop/a", ""),
        ("/backups/desktop/a", "--request DELETE"),
        ("/backups/laptop/a", "--request PUT --header 'x-amz-copy-source: backups/desktop/a'"),
    ):
        expect("<Code>AccessDenied<" in curl(space, path, options), f"allowed: {options} {path}")

    expect("200 OK" in curl(space, config, f"--request PUT --data new {PUBLIC}"), "no new version")
    anonymous = space.shell("application", f'curl -s "$AWS_ENDPOINT_URL{config}"')
    expect("<Code>AccessDenied<" in anonymous, "the key has published an object")
    expect(application.status_of("DELETE", config) == 204, "the key can't add a delete marker")
    expect(
        application.status_of("GET", f"{config}?versionId={version}") == 200, "a version is lost"
    )


def check_restic(space: Namespace) -> None:
    """The key is enough for restic, but can't destroy, publish, or leave its folder."""
    if not (program := shutil.which("restic")):
        raise Failed("this scenario needs the program restic")
    space.apply(CHART, basic_values(space.image) | {"replicas": 3, "keys": {"laptop": KEY}})
    application = Application(space, "s3-zs3-key-laptop")
    copy = "cat > /work/restic; chmod +x /work/restic"
    space.shell("application", copy, Path(program).read_bytes())
    wait_for_rollout(space)
    space.shell("application", BACK_UP)
    print("restic: backed up, pruned, checked and restored", flush=True)
    expect_limits(space, application)
    print("its key: destroyed nothing, published nothing, and stayed in its folder", flush=True)

    space.apply(CHART, {"keys": {"laptop": False}}, "--reuse-values")
    wait_for_rollout(space)  # meanwhile, the nodes have different keys
    expect("InvalidAccessKeyId" in curl(space, "/backups/laptop/a"), "the revoked key works")
    expect_healthy(space)
