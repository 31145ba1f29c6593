"""Configure a real nginx."""

import os
from pathlib import Path


def nginx_command(folder: Path, text: str) -> list[str]:
    """Write a configuration with `text` in its http block. Returns the command that runs it."""
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    folders = " ".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
    # As root, nginx looks up the group "nobody" by default, which Debian does not have.
    user = "user root root;" if os.geteuid() == 0 else ""
    (folder / "nginx.conf").write_text(
        f"{user} daemon off; master_process off; pid {folder}/pid; error_log {folder}/log;"
        f" events {{}} http {{ access_log off; {folders} {text} }}"
    )
    return ["nginx", "-c", f"{folder}/nginx.conf", "-e", f"{folder}/log"]
