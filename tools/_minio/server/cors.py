"""Allow all origins, as MinIO does, except for the buckets that have their own CORS rules.

A preflight is unsigned, so its response must not tell a private bucket from a missing bucket. For a
client that may not learn of a bucket, the bucket's rules therefore apply in two stages:

1. Before authorization, they apply only to an origin that they name. Other origins get the default.
2. After authorization, they apply to every origin. zs3 then rejects a write that the browser would
   have held back, if its preflight had failed.
"""

import functools
from dataclasses import replace

import zs3
from zs3 import Request, S3Error, Service, Store, Traits, allows, find_origin

from ...program import current
from ...server.features.cors import bucket_cors_rules


def needs_cors_rules(traits: Traits) -> bool:
    """Return whether a request comes from a web page, or may ask for the rules that apply."""
    return "origin" in traits.headers or "cors" in traits.parameters


@functools.lru_cache(maxsize=8)  # the server selects its steps anew for each Settings object
def without_default(settings: zs3.Settings) -> zs3.Settings:
    """Return a copy of the settings that allows no origins."""
    return replace(settings, cors_origins=())


def has_own_rules(store: Store, bucket: str) -> bool:
    """Return whether a bucket has a CORS configuration, even one that cannot be parsed."""
    try:
        return zs3.is_bucket_name(bucket) and "cors" in store.stat_bucket(bucket).settings
    except S3Error:  # the operation will raise the same error
        return False


@zs3.when(needs_cors_rules)
def drop_default_origins(service: Service, request: Request) -> None:
    """Stage 1: apply only a bucket's own rules, unless that would reveal a private bucket."""
    if not has_own_rules(service.store, request.bucket):
        return
    rules = bucket_cors_rules(service.store, request)
    is_named = any(allows(rule["AllowedOrigin"], request.header("origin")) for rule in rules)
    if is_named or zs3.may_reveal(request, request.bucket):
        request.settings = without_default(request.settings)


def needed_preflight(request: Request) -> bool:
    """Return whether a request is a write that a browser sends only after a preflight."""
    is_write = request.method not in ("GET", "HEAD")
    return is_write and request.form is None and zs3.is_cross_origin(request)


def enforce_hidden_rules(service: Service, request: Request) -> None:
    """Stage 2: apply the rules that stage 1 has kept hidden. Raises AccessForbidden."""
    has_default = bool(request.settings.cors_origins)
    if has_default and has_own_rules(service.store, request.bucket):
        request.settings = without_default(request.settings)
        find_origin(service, request)
        if request.cors_rule is None and needed_preflight(request):
            raise S3Error("AccessForbidden")


def prefer_bucket_cors() -> None:
    """Make the server's origins a default, which a bucket's own CORS rules replace."""
    current.API.add_steps_before(find_origin, drop_default_origins)
    current.API.step(zs3.ROUTED, needs_cors_rules, first=True)(enforce_hidden_rules)
