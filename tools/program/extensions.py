"""Finds and loads extensions."""

import argparse
import contextlib
import functools
import importlib
import itertools
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib import machinery, util
from importlib.abc import InspectLoader
from types import CodeType, ModuleType
from typing import Any, cast

from zs3 import BUNDLE, LOG, Route, open, parse_path, variable_of, without_secrets

from ..server.api import ServerApi
from ..server.storage.store import needed_extensions
from . import current  # for the Api that is being configured
from .current import NEIGHBORS, configuring
from .options import read_option

# The extensions that come with zs3 -> what each adds, and its options.
BUNDLED_EXTENSIONS: dict[str, tuple[str, tuple[str, ...]]] = {
    "aws": ("for tests: emulates SSE-KMS, SSE-C, Glacier and more", ("aws-account",)),
    "cluster-tls": (
        "certificates for the nodes of a cluster",
        ("cluster-certificate", "cluster-ca"),
    ),
    "events": ("event notifications to webhooks", ("events",)),
    "eviction": ("buckets that delete their least recently used objects", ("evict",)),
    "https": ("HTTPS with your certificate", ("certificate",)),
    "metrics": ("Prometheus metrics", ()),
    "minio-policies": ("for a cluster that was converted from an imported MinIO volume", ()),
    "mirror": ("replication to another S3 server", ("mirror", "mirror-overwrite")),
    "object-lock": ("Object Lock: retention periods and legal holds", ()),
    "temporary-keys": ("temporary credentials (STS AssumeRole)", ()),
    "tracing": ("logs each request and its response, without secrets", ()),
    "usage": ("bucket quotas and storage usage", ("quota",)),
    "users": ("users with their own policies, for `zs3 users` and `mc admin`", ()),
    "watch": ("live changes for `mc watch`", ()),
}

TOOLS = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
BUNDLE_ADVICE = f"Use {BUNDLE}"
NOT_EXTENSIONS = ("benchmark", "s3-client", "test-zs3", "zs3", "zs3-dist")  # files near extensions
_PACKAGES: dict[str, str] = {}  # a directory with an owner's extension -> its package
_NUMBERS = itertools.count()  # each server's copy of an extension has a name of its own


def extension_name(path: str) -> str:
    """Return the name of the extension in a file: object_lock.py is object-lock."""
    return os.path.basename(path).removesuffix(".py").replace("_", "-")


def find_module(path: str) -> machinery.ModuleSpec | None:
    """Find a Python file as an import would: also inside zs3.pyz, or as bytecode without source."""
    directory, file = os.path.split(path)
    spec = machinery.PathFinder.find_spec(os.path.splitext(file)[0], [directory])
    return spec if spec and spec.submodule_search_locations is None else None


def code_of(path: str) -> CodeType:
    """Return the code of an extension or a command. Raises OSError, SyntaxError or ImportError."""
    spec = find_module(path)
    if not spec or (os.path.isfile(path) and not (path.startswith(TOOLS) or path.endswith(".pyc"))):
        with open(path, "rb") as file:  # an owner's file, which inherits lazy annotations from here
            return compile(file.read(), path, "exec")
    return cast(CodeType, cast(InspectLoader, spec.loader).get_code(spec.name))


def import_package(directory: str) -> str:
    """Import the package in which an extension's relative imports begin, and return its name.

    An owner's directory becomes a package inside zs3_tools. So a copy of a bundled file, such as
    s3_client.py, still finds the bundled libraries.
    """
    inside = os.path.realpath(directory).removeprefix(os.path.realpath(TOOLS) + os.sep)
    if not os.path.isabs(inside):
        return importlib.import_module(f"zs3_tools.{inside.replace(os.sep, '.')}").__name__
    name = _PACKAGES.setdefault(directory, f"{NEIGHBORS}{len(_PACKAGES)}")
    sys.modules.setdefault(name, ModuleType(name)).__path__ = [directory]
    return name


def load_extension(path: str) -> dict[str, Any]:
    """Run an extension's file, once for each server, and return its globals. Raises ValueError."""
    api = current.API
    if path in api.modules:
        return api.modules[path]
    before = api.copy()
    name = f"{import_package(os.path.dirname(os.path.abspath(path)))}.extension_{next(_NUMBERS)}"
    spec = machinery.ModuleSpec(name, machinery.SourceFileLoader(name, path), origin=path)
    module = sys.modules[name] = util.module_from_spec(spec)
    module.__file__ = path
    try:
        exec(code_of(path), vars(module))
    except Exception as error:
        del sys.modules[name]
        api.options[:] = before.options  # in place, because OPTIONS is this list
        vars(api).update(vars(before), options=api.options, select_steps=api.select_steps)
        raise ValueError(f"--extension={path}: {type(error).__name__}: {error}") from error
    finally:
        api.select_steps.cache_clear()
    wrapped = {name for name, _ in api.wrappers[len(before.wrappers) :]}
    for key, route in before.routes.items():
        if api.routes.get(key) != route and route.name not in wrapped:
            warn_if_replaced(api, route, path)
    api.extensions.add(extension_name(path))
    api.modules[path] = vars(module)
    return vars(module)


def unload_extensions(api: ServerApi) -> None:
    """Remove the modules of a server that has stopped, or has not started, from sys.modules."""
    for names in api.modules.values():
        sys.modules.pop(names["__name__"], None)


def warn_if_replaced(api: ServerApi, route: Route, path: str) -> None:
    """Log a warning if the route that the extension at `path` replaced came from another one."""
    operation = route.operation
    while isinstance(operation, functools.partial) and operation.args:  # skip the wrappers
        operation = operation.args[0]
    owner = getattr(operation, "__globals__", {}).get("__file__")
    if owner in api.modules:
        LOG.warning(
            "WARNING: %s replaces the operation %s of %s; use API.wrap to combine them",
            path,
            route.name,
            owner,
        )


def find_extension(name: str) -> str:
    """Return the path of an extension, given its name or its path. Raises ValueError.

    A path has a slash or ends with .py. A name is never looked up in the working directory.
    """
    here = os.path.dirname(TOOLS)
    if os.path.isfile(here):  # zs3.pyz
        here = os.path.dirname(here)
    file = name.removesuffix(".py").replace("-", "_") + ".py"
    paths = []
    if os.path.dirname(name) or name.endswith(".py"):
        paths.append(parse_path(name))
    if extension_name(name) not in NOT_EXTENSIONS and not name.startswith(("_", ".")):
        paths.append(os.path.join(TOOLS, "extensions", file))
        if name.replace("_", "-") not in BUNDLED_EXTENSIONS:
            paths.append(os.path.join(here, file))
    for path in map(os.path.abspath, paths):
        if os.path.isfile(path) or find_module(path):
            return path
    if name in BUNDLED_EXTENSIONS or os.path.dirname(name) == os.path.join(TOOLS, "extensions"):
        raise ValueError(
            f"--extension={extension_name(name)}: zs3's {os.path.basename(file)} was not found."
            f" {BUNDLE_ADVICE}. To load an extension that you wrote, give its path"
        )
    hint = f". To load the file {name}, write ./{name}" if os.path.isfile(name) else ""
    raise ValueError(
        f"--extension={name}: there is no such file or extension. The extensions are"
        f" {', '.join(BUNDLED_EXTENSIONS)}{hint}"
    )


def add_bundle_advice(message: str) -> str:
    """If a message recommends an extension that is not installed, add where to get it."""
    found = "--extension=" in message and re.search("--extension=([a-z-]+)", message)
    try:
        if found and found[1] in BUNDLED_EXTENSIONS:
            find_extension(found[1])
    except ValueError:
        return f"{message.rstrip('.')}. This copy of zs3 lacks that extension. {BUNDLE_ADVICE}."
    return message


def load_if_installed(api: ServerApi, name: str) -> None:
    """Load an extension that is needed. Without it, a later check refuses, and names the option."""
    if name not in api.extensions:
        with configuring(api), contextlib.suppress(ValueError):  # it is missing or broken
            load_extension(find_extension(name))


def load_for_bucket(api: ServerApi, settings: Mapping[str, str]) -> None:
    """Load the installed extensions that a bucket's settings need, unless they need an option."""
    for name in needed_extensions(settings):
        if name in ("object-lock", "usage"):
            load_if_installed(api, name)


def early_flags(argv: Sequence[str] | None) -> tuple[argparse.Namespace, list[str]]:
    """Return the flags that matter before any extension is loaded, and the other arguments."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("--extension", action="append", default=[])
    parser.add_argument("--check", action="store_const", const="1")
    parser.add_argument("--host")
    parser.add_argument("--port")
    try:
        return parser.parse_known_args(argv)
    except argparse.ArgumentError as error:
        raise ValueError(without_secrets(str(error))) from None


def missing_options(api: ServerApi) -> Iterator[tuple[str, str]]:
    """Yield the extension and the name of each bundled option that a server lacks."""
    for extension, (_, options) in BUNDLED_EXTENSIONS.items():
        for option in options:
            if all(each.name != option for each in api.options):
                yield extension, option


def variable_in_use(option: str) -> str:
    """Return the name of the environment variable that sets an option, or ""."""
    for name in (variable_of(option), f"{variable_of(option)}_FILE"):
        if os.environ.get(name) and not os.environ[name].startswith("tcp://"):  # not Kubernetes'
            return name
    return ""


def load_extensions(
    api: ServerApi, argv: Sequence[str] | None, reads_variables: bool = False
) -> None:
    """Load the extensions before the other options are read, because extensions add options.

    Call this while configuring(api). An option of a bundled extension loads it too. So does its
    variable, with `reads_variables`.
    """
    early, others = early_flags(argv)
    given = early.extension
    names = [name for text in given for name in read_option("extension", text)]
    if "" not in given:  # an empty --extension= overrides the variable
        names = [*read_option("extension"), *names]
    for name in names:
        try:
            path = find_extension(name)
        except ValueError as error:
            if "ZS3_EXTENSION_FILE" not in os.environ or name in BUNDLED_EXTENSIONS:
                raise
            # The variable may name a file with a password by mistake.
            raise ValueError(str(error).replace(f"={name}:", " or ZS3_EXTENSION_FILE:")) from None
        load_extension(path)
    flags = {word.partition("=")[0] for word in others}
    for extension, option in missing_options(api):
        has_variable = reads_variables and "" not in given and variable_in_use(option)
        if extension not in api.extensions and (f"--{option}" in flags or has_variable):
            load_extension(find_extension(extension))
