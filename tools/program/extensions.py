"""Finds and loads extensions."""

from __future__ import annotations

import argparse
import contextlib
import copy
import functools
import itertools
import marshal
import os
import re
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec, SourcelessFileLoader
from importlib.util import MAGIC_NUMBER
from types import ModuleType
from typing import Any
from zipimport import zipimporter

from zs3 import LOG, Api, Route, parse_path, sha256_hex, variable_of, without_secrets

from ..server.assembly import API
from ..server.storage.store import NEEDS
from ..server.system import open
from .options import read_option

# The extensions that come with zs3 -> what each adds, and its options.
BUNDLED_EXTENSIONS: dict[str, tuple[str, tuple[str, ...]]] = {
    "aws": ("for tests: emulates SSE-KMS, SSE-C, Glacier and more", ("aws-account",)),
    "cluster-tls": (
        "encryption between the nodes of a cluster",
        ("cluster-certificate", "cluster-ca", "cluster-encryption"),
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


def bundled_directories(kind: str) -> list[str]:
    """Return where an installed package and a clone keep their "extensions" or "commands"."""
    here = os.path.dirname(os.path.abspath(__file__))
    return [os.path.join(here, parent, kind) for parent in ("zs3_tools", "tools")]


def archived(path: str) -> bytes | None:
    """Return a file inside zs3.pyz, if that is where this module comes from, or else None."""
    loader = globals().get("__loader__")
    if isinstance(loader, zipimporter):
        archive = os.path.abspath(loader.archive) + os.sep
        path = os.path.abspath(path)
        if path.startswith(archive):
            with contextlib.suppress(OSError):  # the archive has no such file
                return loader.get_data(path.removeprefix(archive))
    return None


def installed_file(path: str) -> str:
    """Return the path of a Python file, or of the .pyc file that replaces it in some images."""
    return f"{path}c" if not os.path.exists(path) and os.path.exists(f"{path}c") else path


def read_source(path: str) -> bytes:
    """Return the content of a Python file, which may be inside zs3.pyz. Raises OSError."""
    source = archived(path)
    if source is None:
        with open(installed_file(path), "rb") as file:
            return file.read()
    return source


# --- Extensions ---

CONFIGURING = threading.RLock()  # guards the names that `configuring` binds
PACKAGES = "zs3_files_"  # begins the names of the packages that package_for makes
BUNDLE_ADVICE = (
    "Use a zs3.pyz that has it, which `python3 zs3.py bundle` builds in the zs3 repository"
)
NOT_EXTENSIONS = ("benchmark", "s3-client", "test-zs3", "zs3", "zs3-dist")  # files near extensions
# The bundled extensions that need no library, and so also work next to a lone zs3.py.
SINGLE_FILE_EXTENSIONS = ("https", "object-lock", "temporary-keys", "watch")


@contextlib.contextmanager
def configuring(api: Api) -> Iterator[None]:
    """Make the names API and `step` refer to `api` within a `with` block.

    This is how an extension that imports these names reaches the server that loads it. Running
    servers are not affected, because they use Settings.api.
    """
    names = {"API": api, "step": api.step, "OPTIONS": api.options}
    with CONFIGURING:
        before = {name: globals()[name] for name in names}
        globals().update(names)
        try:
            yield
        finally:
            globals().update(before)
            forget_modules_using(names)


def forget_modules_using(names: Mapping[str, object]) -> None:
    """Have extensions' neighbor modules run again for the next server if any imported these names.

    Such a module has registered with one server, and Python would not run it a second time.
    """
    modules = {name: each for name, each in sys.modules.copy().items() if name.startswith(PACKAGES)}
    imported = (vars(each).items() for each in modules.values())
    if any(name in names and value is names[name] for name, value in itertools.chain(*imported)):
        for name in modules:
            del sys.modules[name]


@contextlib.contextmanager
def extending(api: Api) -> Iterator[None]:
    """Run an extension's file in a `with` block. If it fails, restore the tables it can change."""
    values = [*globals().values(), *vars(api).values()]
    tables = [(value, copy.copy(value)) for value in values if type(value) in (dict, list, set)]
    fields = dict(vars(api))
    try:
        yield
    except BaseException:
        vars(api).update(fields)
        for table, content in tables:
            restore_table(table, content)
        raise
    finally:
        api.select_steps.cache_clear()


def restore_table(table: Any, content: Any) -> None:
    """Give a dict, list or set its earlier content, without emptying it for running servers."""
    if isinstance(table, list):
        table[:] = content
    elif isinstance(table, set):
        table.intersection_update(content)
        table.update(content)
    else:
        for key in table.keys() - content.keys():
            del table[key]
        table.update(content)


def package_for(path: str) -> str:
    """Return the name of a package in which the file at `path` can use relative imports.

    Extensions and commands are loaded by path, from directories that are not on sys.path. The
    package has a parent, so that a command can import from ..extensions. For a file that was copied
    out of tools/, such as s3_client.py, the parent still has the bundled libraries.
    """
    directory = os.path.dirname(path)
    above, name = os.path.split(directory)
    parent = f"{PACKAGES}{sha256_hex(os.fsencode(above))[:12]}"
    package = f"{parent}.{name if name.isidentifier() else sha256_hex(os.fsencode(name))[:12]}"
    sys.modules.setdefault(parent, ModuleType(parent)).__path__ = [above, *bundled_directories("")]
    sys.modules.setdefault(package, ModuleType(package)).__path__ = [directory]
    sys.modules.setdefault("zs3", sys.modules[__name__])  # this file may have another name
    return package


def extension_name(path: str) -> str:
    """Return the name of the extension in a file: object_lock.py is object-lock."""
    return os.path.basename(path).removesuffix(".py").replace("_", "-")


def new_module(path: str) -> ModuleType:
    """Register an empty module for an extension. Each server's copy has a name of its own."""
    first_name = "zs3_extension_" + re.sub(r"\W", "_", extension_name(path))
    names = itertools.chain([first_name], (f"{first_name}_{n}" for n in itertools.count(2)))
    module = ModuleType(next(name for name in names if name not in sys.modules))
    module.__file__ = path
    module.__package__ = package_for(path)
    name = f"{module.__package__}.{module.__name__}"  # Python 3.15 warns if a spec is missing
    module.__spec__ = ModuleSpec(name, SourcelessFileLoader(name, path), origin=path)
    sys.modules[module.__name__] = module
    return module


@functools.lru_cache(maxsize=32)
def compile_once(source: bytes, path: str) -> Any:
    """Return the code of a file, given its source or its bytecode."""
    if source.startswith(MAGIC_NUMBER):
        return marshal.loads(source[16:])  # after the header (PEP 552)
    return compile(source, path, "exec", annotations.compiler_flag)


def load_extension(path: str) -> dict[str, Any]:
    """Run an extension's file, once for each server, and return its globals. Raises ValueError."""
    if path in API.modules:
        return API.modules[path]
    routes = dict(API.routes)
    wrappers = len(API.wrappers)
    with CONFIGURING:
        module = new_module(path)
        try:
            source = read_source(path)
            with extending(API):
                exec(compile_once(source, path), vars(module))
        except Exception as error:
            del sys.modules[module.__name__]
            raise ValueError(f"--extension={path}: {type(error).__name__}: {error}") from error
    wrapped = {name for name, _ in API.wrappers[wrappers:]}
    for key, route in routes.items():
        if API.routes.get(key) != route and route.name not in wrapped:
            warn_if_replaced(route, path)
    API.extensions.add(extension_name(path))
    API.modules[path] = vars(module)
    return vars(module)


def unload_extensions(api: Api) -> None:
    """Remove the modules of a server that has stopped, or has not started, from sys.modules."""
    for names in api.modules.values():
        sys.modules.pop(names["__name__"], None)


def warn_if_replaced(route: Route, path: str) -> None:
    """Log a warning if the route that the extension at `path` replaced came from another one."""
    operation = route.operation
    while isinstance(operation, functools.partial) and operation.args:  # skip the wrappers
        operation = operation.args[0]
    owner = getattr(operation, "__globals__", {}).get("__file__")
    if owner in API.modules:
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
    here = os.path.dirname(os.path.abspath(__file__))
    if os.path.isfile(here):  # zs3.pyz
        here = os.path.dirname(here)
    file = name.removesuffix(".py").replace("-", "_") + ".py"
    paths = []
    if os.path.dirname(name) or name.endswith(".py"):
        paths.append(parse_path(name))
    if extension_name(name) not in NOT_EXTENSIONS and not name.startswith(("_", ".")):
        paths += [os.path.join(each, file) for each in bundled_directories("extensions")]
        if name in SINGLE_FILE_EXTENSIONS or name not in BUNDLED_EXTENSIONS:
            paths.append(os.path.join(here, file))
    for path in paths:
        if os.path.isfile(installed_file(path)) or archived(path):
            return os.path.abspath(path)
    if name in BUNDLED_EXTENSIONS or os.path.dirname(name) in bundled_directories("extensions"):
        raise ValueError(
            f"--extension={extension_name(name)}: zs3's {os.path.basename(file)} was not found."
            f" {BUNDLE_ADVICE}. To load an extension that you wrote, give its path"
        )
    hint = f". To load the file {name}, write ./{name}" if os.path.isfile(name) else ""
    raise ValueError(
        f"--extension={name}: there is no such file or extension. The extensions are"
        f" {', '.join(BUNDLED_EXTENSIONS)}{hint}"
    )


def _add_advice(message: str) -> str:
    """If a message recommends an extension that is not installed, add where to get it."""
    found = "--extension=" in message and re.search("--extension=([a-z-]+)", message)
    try:
        if found and found[1] in BUNDLED_EXTENSIONS:
            find_extension(found[1])
    except (NameError, OSError, ValueError):  # an embedded zs3.py may have no __file__
        return f"{message.rstrip('.')}. This copy of zs3 lacks that extension. {BUNDLE_ADVICE}."
    return message


def _load_if_installed(api: Api, name: str) -> None:
    """Load an extension that is needed. Without it, a later check refuses, and names the option."""
    if name not in api.extensions:
        # The extension may be missing or broken, and an embedded zs3.py may have no __file__.
        with configuring(api), contextlib.suppress(NameError, ValueError):
            load_extension(find_extension(name))


def load_object_lock(api: Api, settings: Mapping[str, str]) -> None:
    """Load the extension object-lock, if it is installed and a bucket's settings need it."""
    if f"{NEEDS}object-lock" in settings:
        _load_if_installed(api, "object-lock")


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


def _missing_options(api: Api) -> Iterator[tuple[str, str]]:
    """Yield the extension and the name of each bundled option that a server lacks."""
    for extension, (_, options) in BUNDLED_EXTENSIONS.items():
        for option in options:
            if all(each.name != option for each in api.options):
                yield extension, option


def _variable_in_use(option: str) -> str:
    """Return the name of the environment variable that sets an option, or ""."""
    for name in (variable_of(option), f"{variable_of(option)}_FILE"):
        if os.environ.get(name) and not os.environ[name].startswith("tcp://"):  # not Kubernetes'
            return name
    return ""


def load_extensions(argv: Sequence[str] | None, reads_variables: bool = False) -> None:
    """Load the extensions before the other options are read, because extensions add options.

    An option of a bundled extension loads it too. So does its variable, with `reads_variables`.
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
    for extension, option in _missing_options(API):
        has_variable = reads_variables and "" not in given and _variable_in_use(option)
        if extension not in API.extensions and (f"--{option}" in flags or has_variable):
            load_extension(find_extension(extension))
