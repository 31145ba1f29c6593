"""What threads share is used only under its lock, as with Java's @GuardedBy.

This test reads the source, because no test can make threads switch at each statement. File locks,
and locks that a caller takes, are tested by running them: see test_locks.py."""

import ast
import re

import pytest

from support.servers import HERE

MIRROR = "tools/extensions/_mirror"
SHARED = "tools/extensions/_shared"

# FILE:CLASS_OR_FUNCTION.LOCK -> the names that need the lock, and the methods that are exempt.
# NAME= means that only assignments need the lock.
GUARDS = {
    "zs3.py:SourceCheck._lock": ("_is_verified", ""),
    "zs3.py:Server._handing_over": ("_followers", ""),
    "zs3.py:configuring.CONFIGURING": ("globals", ""),
    "zs3.py:load_extension.CONFIGURING": ("exec", ""),
    "zs3.py:read_arguments.CONFIGURING": ("configuring", ""),
    "zs3.py:check_arguments.CONFIGURING": ("configuring", ""),
    "zs3.py:_test_arguments.CONFIGURING": ("Server FileStore", ""),
    "zs3.py:watch_files.RELOADING": ("reload", ""),
    "zs3.py:serve.RELOADING": ("reload", ""),
    "zs3_dist.py:SharedFile._making": ("write", ""),
    "zs3_dist.py:Threads._lock": ("_unfinished _started _is_closed=", ""),
    "zs3_dist.py:Lane.lock": (
        "running waiting window _has_room _next_window",
        "busy_seconds expected_seconds",
    ),
    "zs3_dist.py:Peers._lock": ("_idle _skipped", "missed skipped"),
    "zs3_dist.py:Rounds._lock": ("_next", ""),
    "zs3_dist.py:Records.lock": (
        "has_failed_flush= _note_error is_detached bucket_cache",
        "set_bucket",
    ),
    "zs3_dist.py:ReplaceableLog.lock": ("_db generation _swap_file", "install_offline"),
    "tools/commands/_restore/report.py:Report._lock": ("counts= _notes=", "summary_lines"),
    "tools/commands/_run/api.py:Methods._lock": ("_earlier _events", ""),
    "tools/commands/_shared/progress.py:ProgressLine._lock": ("print", ""),
    "tools/extensions/_metrics/requests.py:RequestCounters._lock": ("_slot=", ""),
    "tools/extensions/_usage/counts.py:BucketCounter._lock": ("_refreshed _refresh_deadline=", ""),
    "tools/extensions/_users/identities.py:AccountCache.lock": ("latest=", ""),
    "tools/extensions/cluster_tls.py:Files._lock": ("_states _reload", ""),
    f"{MIRROR}/backlog.py:Backlog._lock": (
        "lanes _find_deletable _forget _is_renamed _originals_of _unsent_copies _wake",
        "",
    ),
    f"{MIRROR}/configuration.py:SavedSettings._locks": ("_save _label", "save_locks"),
    f"{MIRROR}/link.py:Link._lock": ("_outage", "check"),
    f"{MIRROR}/resync.py:Findings._lock": ("_awaited _different", ""),
    f"{MIRROR}/target.py:Target._bucket_locks": ("_prepared= _quirks=", ""),
    f"{MIRROR}/worker.py:Worker._draining": ("_send_all", ""),
    f"{SHARED}/connections.py:RateLimit._lock": ("_free_at", ""),
    f"{SHARED}/durable_queue.py:SharedState._lock": ("_unsaved=", ""),
    f"{SHARED}/remote_server.py:RemoteServer._lock": ("_idle", ""),
    f"{SHARED}/uploader.py:Uploader._limitations_lock": ("limitations=", ""),
}


def unlocked_uses(node, lock):
    """Yield NAME for each NAME or self.NAME outside `with LOCK`, and also NAME= for a write."""
    if isinstance(node, ast.With) and any(lock in unlocked_uses(item, lock) for item in node.items):
        return
    match node.value if isinstance(node, ast.Subscript) else node:
        case ast.Name(name) | ast.Attribute(ast.Name("self"), name):
            yield name
            if isinstance(node.ctx, ast.Store):
                yield f"{name}="
    for child in ast.iter_child_nodes(node):
        yield from unlocked_uses(child, lock)


@pytest.mark.parametrize("place", GUARDS)
def test_shared_fields_are_used_only_under_their_lock(place):
    file, owner, lock = re.fullmatch(r"(.*):(.*)\.(.*)", place).groups()
    guarded, exempt = (set(names.split()) for names in GUARDS[place])
    text = (HERE / file).read_text(encoding="utf-8")
    [node] = ast.parse(re.search(rf"\n(class|def) {owner}\b.*\n([ )].*\n|\n)*", text)[0]).body
    assert guarded <= set(unlocked_uses(node, None)), "update GUARDS"
    violations = [
        f"{function.name} uses {name}"
        for function in (node, *node.body)
        if isinstance(function, ast.FunctionDef)
        and function.name not in {"__init__", *guarded, *exempt}
        for name in guarded.intersection(unlocked_uses(function, lock))
    ]
    assert not violations
