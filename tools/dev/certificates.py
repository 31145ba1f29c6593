"""Issue certificates for the nodes of test clusters."""

import datetime
from pathlib import Path

import trustme

NODE_NAME = "node.zs3.invalid"


class Authority:
    """A new CA, whose certificate is in the file `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.issuer = trustme.CA()
        self.issuer.cert_pem.write_to_path(path)

    def issue(self, path: Path, days: float = 365, name: str = NODE_NAME) -> None:
        """Replace a file with a new key and its certificate, which expires after `days`."""
        end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days)
        issued = self.issuer.issue_cert(name, not_after=end)
        new = path.with_suffix(".new")
        issued.private_key_and_cert_chain_pem.write_to_path(new)
        new.replace(path)
