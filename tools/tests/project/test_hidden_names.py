"""Someone has decided for each hidden name in a data directory what a backup does with it."""

import re

from support import docs
from zs3_tools.commands._copying.layout import LAYOUT

ONLY_IN_COPIES = {".backup.json", ".included", ".unfinished-restore"}


def test_the_backups_table_has_the_same_names_as_the_storage_format():
    standalone, _, _ = docs.read("docs/reference/storage-format.md").partition("\n## ")
    cells = " ".join(re.findall(r"(?m)^\| (`.*?`) \|", standalone))
    documented = set(re.findall(r"`(\.[\w.-]+)", cells)) - ONLY_IN_COPIES
    assert documented == {path.split("/")[0] for path in LAYOUT}
