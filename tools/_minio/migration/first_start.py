"""The import at the first start: check everything that can stop it, and then copy the objects."""

import contextlib
import json
import os
import shlex
import shutil
from pathlib import Path

import zs3

from ...server.accounts import Accounts, accounts_path, changing_accounts
from ...server.features.public_access import POLICY
from ...server.formatting import format_bytes, plural, printable
from ..server.options import EarlyOptions
from ..server.variables import say, warn
from ..volume.errors import Loss
from ..volume.volume import IMPORTED, UNFINISHED, Volume
from .accounts import AccountImport
from .inventory import (
    DISK_BLOCK_BYTES,
    RECORD,
    Inventory,
    files_digest,
    read_record,
    take_inventory,
    write_record,
)
from .losses import Losses, TakeoverError, check_losses, policies_with, shown, unenforced_variables
from .server_transfer import ServerTransfer
from .stored_variables import configured_variables, use_as_defaults, write_variables
from .transfer import SKIPPED, flush_names

LEFT_OUT = ".minio.left-out"
WITHOUT_LOCKS = ".minio.without-locks"  # its copies are of no use to an attempt that keeps locks


def check_space(root: Path, needed_bytes: int) -> None:
    """Raise TakeoverError unless the rest of the import fits on the volume."""
    for parent, _, names in os.walk(root / UNFINISHED):
        sizes = (os.lstat(f"{parent}/{name}").st_size for name in names)
        needed_bytes -= sum(size + DISK_BLOCK_BYTES for size in sizes if size)
    free_bytes = shutil.disk_usage(root).free
    if needed_bytes > free_bytes:
        raise TakeoverError(
            f"the import needs {format_bytes(needed_bytes)} of free space in {root}, which has"
            f" {format_bytes(free_bytes)}. Enlarge the volume, or copy it to another one with"
            f" `zs3 import-minio {shlex.quote(str(root))} NEW-DIRECTORY`."
        )


class VolumeImport:
    """One attempt to import a volume. Its methods raise TakeoverError or OSError."""

    def __init__(self, root: Path, options: EarlyOptions, accepted: set[str]) -> None:
        self.root = root
        self.target = root / UNFINISHED
        self.options = options
        self.accepted = accepted
        self.keeps_locks = Loss.LOCKS.value not in accepted
        self.transfer: ServerTransfer | None = None
        self.needed_bytes = 0

    def describe(self) -> str:
        """Return the progress. Anyone can ask for it, so it has no names."""
        if not self.transfer:
            return "zs3 is importing MinIO's data: reading the list of objects."
        earlier = self.transfer.counts[SKIPPED]
        return (
            f"zs3 is importing about {format_bytes(self.needed_bytes)} of MinIO's data:"
            f" {self.transfer.describe_progress(0)}"
        ) + (f", and {earlier} by an earlier start." if earlier else ".")

    def run(self) -> None:
        """Start or continue the import, and mark it as finished."""
        root = self.root
        volume = Volume([str(root)])
        if volume.missing:
            raise TakeoverError(
                f"{root} is one of several drives. Name them all to `zs3 import-minio`."
            )
        say(f"importing MinIO's data in {root}; the server starts when the import has finished")
        unreadable: list[str] = []
        inventory = take_inventory(volume, unreadable)
        self.prepare_target(inventory)
        transfer = ServerTransfer(Volume([str(root)]), str(self.target), self.keeps_locks)
        self.transfer = transfer
        with contextlib.closing(transfer.store):
            self.copy_configuration(transfer)
            objects = [*transfer.losses.get(Loss.OBJECTS, ()), *unreadable]
            check_losses(transfer.losses | {Loss.OBJECTS: objects}, self.accepted)
            transfer.copy()
        say(f"in this run: {transfer.describe_progress(0)}")
        if files_digest(volume) != inventory.files:
            raise TakeoverError(f"{root} changed during the import. Stop MinIO, and restart zs3.")
        check_losses(transfer.losses, self.accepted)
        self.record_losses(transfer.losses)
        flush_names(self.target)
        self.target.rename(root / IMPORTED)
        zs3.sync(root)
        say("the import has finished")

    def prepare_target(self, inventory: Inventory) -> None:
        """Create the directory for the copies, or keep what an equal attempt has copied."""
        target = self.target
        begun = read_record(target)
        kept_locks = not (target / WITHOUT_LOCKS).exists()
        if begun and begun.contents == inventory.contents and kept_locks == self.keeps_locks:
            say("continuing an earlier import")
            for partial in target.glob(".tmp/temp-*"):
                partial.unlink()
        elif target.exists():
            say("starting again, because the earlier import had other data, options or rules")
            (target / RECORD).unlink(missing_ok=True)
            shutil.rmtree(target)
        self.needed_bytes = inventory.needed_bytes
        check_space(self.root, self.needed_bytes)
        say(f"the whole copy takes about {format_bytes(self.needed_bytes)}")
        target.mkdir(zs3.PRIVATE_MODE, exist_ok=True)
        if not self.keeps_locks:
            (target / WITHOUT_LOCKS).touch()
        write_record(target, inventory)

    def copy_configuration(self, transfer: ServerTransfer) -> None:
        """Copy everything except objects, and add what is missing to the transfer's losses."""
        variables = configured_variables(transfer.volume)
        if variables is None:
            reason = "they are encrypted or corrupted. Set any CORS origins with MinIO's variable"
            transfer.leave("the settings of `mc admin config`", reason, Loss.SETTINGS)
            variables = {}
        use_as_defaults(variables)
        transfer.copy_all_settings()
        if variables:
            write_variables(self.target, variables)
        self.find_wider_access(transfer, self.copy_accounts(transfer))

    def copy_accounts(self, transfer: ServerTransfer) -> AccountImport:
        """Store the volume's accounts, in place of any from an earlier attempt."""
        Path(accounts_path(str(self.target))).unlink(missing_ok=True)
        found = AccountImport(Volume([str(self.root)]), self.options.credentials)
        if Loss.USERS.value in self.accepted:
            transfer.losses[Loss.USERS] = [f"access key {x}" for x in found.source.access_keys()]
            return found
        found.read()
        for name, reason in found.problems.items():
            transfer.leave(name, reason, Loss.ACCOUNTS)
        if found.accounts != Accounts():
            with changing_accounts(str(self.target)) as stored:
                vars(stored).update(vars(found.accounts))
            others = plural(len(stored.service_accounts), "service account")
            say(f"copied {plural(len(stored.users), 'user')} and {others}, with their policies")
        return found

    def find_wider_access(self, transfer: ServerTransfer, found: AccountImport) -> None:
        """Note the policies and variables under which zs3 would allow what MinIO denied."""
        options = self.options
        policies = {
            f"policy of the bucket {each.name}": each.settings.get(POLICY, "")
            for each in transfer.store.list_buckets()
        }
        has_accounts = bool(found.accounts.users or found.accounts.service_accounts)
        restrictions = list(unenforced_variables(options.credentials, has_accounts))
        for name in policies_with("?", policies):
            restrictions.append(f"the wildcard ? in the {name} (it now matches non-ASCII letters)")
        all_policies = policies | {name: json.dumps(each) for name, each in found.used.items()}
        if not options.address.certificate:  # it was always false, but zs3 can believe a proxy
            believing = all_policies if options.has_trusted_proxy else policies
            names = policies_with("aws:SecureTransport", believing)
            restrictions += [f"aws:SecureTransport without HTTPS in the {name}" for name in names]
        transfer.losses[Loss.RESTRICTIONS] = restrictions
        if not options.has_trusted_proxy:
            transfer.losses[Loss.PROXY] = policies_with("aws:SourceIp", all_policies)

    def record_losses(self, losses: Losses) -> None:
        """Log what was left out, and keep the names for the advice on deleting MinIO's files."""
        lines = []
        for loss, names in losses.items():
            if names and loss not in (Loss.PROXY, Loss.RESTRICTIONS):
                warn(f"not imported ({loss.value}): {shown(names)}")
                lines += [f"{printable(name)}\n" for name in names]
        if lines:
            (self.target / LEFT_OUT).write_text("".join(lines), "utf-8")
            zs3.sync(self.target / LEFT_OUT)
