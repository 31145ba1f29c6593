"""start() runs a server for a test.

The server has to cope with what tests do to their process: they freeze its clocks (freezegun), set
the default socket timeout, fork, use gevent, and exit without calling stop().
"""

import atexit
import contextlib
import errno
import functools
import importlib
import io
import json
import os
import select
import shutil
import subprocess
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, Literal, TypedDict, Unpack

import zs3
from zs3 import (
    LOG,
    PYTHON,
    REGION,
    SESSION_WANTED,
    USER_WANTED,
    Credential,
    LogFile,
    Request,
    S3Error,
    Service,
    brief_cache,
    find_user,
    names_to_store,
    to_date,
    variable_of,
    wants_flushes,
)

from ..server.api import ServerApi
from ..server.serving.held_log import HELD_LOG
from ..server.storage.files import lasting_cache
from ..server.storage.nodes import node_of
from .arguments import Arguments, make_settings, read_arguments
from .data_directory import open_store, prepare_folder
from .embedded_server import EmbeddedServer
from .extensions import unload_extensions
from .serving import open_listeners

type Strings = str | Iterable[str] | None


class StartOptions(TypedDict, total=False):
    """The options of start(), named as on the command line. None selects the default."""

    port: int | None
    host: str | None
    data_dir: str | os.PathLike[str] | None
    acl: Strings
    public_read: Strings
    bucket: Strings
    cors_origin: Strings
    domain: str | None
    signed_host: Strings
    trusted_proxy: Strings
    workers: int | None
    fsync: bool | None
    no_fsync: bool | None
    read_only: bool | None
    min_part_size: int | None
    cloud_headers: bool | None
    no_page: bool | None
    page_port: int | str | None
    extension: Strings
    upload_expiry: str | float | None
    log_format: Literal["text", "json"] | None
    quiet: bool | None
    distributed: bool | None
    bootstrap: Strings
    discover: bool | None
    advertise: str | None
    cluster_secret: str | None
    cluster_encryption: Literal["required", "optional", "off"] | None
    zone: str | None
    replicas: int | None
    gossip_interval_ms: int | None
    gc_grace: str | float | None
    tombstone_grace: str | float | None
    scrub_interval: str | float | None


class ServerProcess(subprocess.Popen[str]):
    """A server in a child process, which exits when this process stops it or exits itself.

    Waiting for the end of its standard input is not enough, because a process that was forked
    during start() keeps the pipe open.
    """

    stdin: io.TextIOWrapper
    stdout: io.TextIOWrapper
    program = (
        "import sys; sys.path.insert(0, sys.argv[1]); import zs3;"
        " from zs3_tools.program.running_servers import serve_parent; serve_parent()"
    )

    def __init__(self, options: Mapping[str, Any]) -> None:
        arguments = os.path.dirname(zs3.__file__), str(os.getpid())
        super().__init__(  # in its own session, so the terminal's signals do not reach it
            [PYTHON, "-X", "utf8", "-c", self.program, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.port, self.data_dir = self._ask(options)

    def _ask(self, message: Any) -> Any:
        """Send a message to serve_parent(), and return its answer.

        Raises ValueError if the process raised it, and OSError if the process has exited.
        """
        print(json.dumps(message), file=self.stdin, flush=True)
        if not (line := self.stdout.readline()):
            self.communicate()  # wait until it has exited
            raise ChildProcessError("the server's process has exited: see its standard error")
        result, error = json.loads(line)
        if error and result == errno.EADDRINUSE:
            self.communicate()
            raise ChildProcessError(result, error)
        if error:
            raise ValueError(error)
        return result

    def leave(self) -> None:
        """Close the pipe to the server in a forked process."""
        self.stdin.close()

    def reset(self, pattern: str = "*") -> None:
        self._ask(["reset", pattern])

    def advance(self, seconds: float) -> float:
        return float(self._ask(["advance", seconds]))

    def call(self, name: str, *arguments: Any) -> Any:
        return self._ask(["call", name, *arguments])

    def __exit__(self, *error: Any) -> None:
        with contextlib.suppress(OSError, ValueError):  # the process has exited
            os.write(self.stdin.fileno(), b"\n")
        super().__exit__(*error)


class RunningServer(contextlib.AbstractContextManager["RunningServer"]):
    """A server for tests, as returned by start().

    `url` is its endpoint and `data_dir` is its data directory. The variables in `environment` make
    AWS SDKs and tools use it for S3, but not for other services.
    """

    def __init__(
        self,
        args: Arguments,
        server: EmbeddedServer | ServerProcess,
        running: contextlib.ExitStack,
    ) -> None:
        self._server = server
        self._running = running
        self._is_node = args.distributed
        _, access, secret = max(args.credentials.values(), key=lambda each: each.is_root())
        self._methods = args.api.methods
        self._clients = weakref.WeakSet[Any]()
        self._is_ahead = False
        self._lock = threading.Lock()  # guards the server's clock and the pipes to its process
        self.url = f"http://127.0.0.1:{args.port}"
        self.data_dir = str(args.data_dir)
        regions = [os.environ.get(name) for name in ("AWS_DEFAULT_REGION", "AWS_REGION")]
        # Keep the region that moto or other services use.
        region = regions[0] or regions[1] or REGION
        self.environment = {
            "AWS_ENDPOINT_URL_S3": self.url,
            "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "false",
            "AWS_ACCESS_KEY_ID": access,
            "AWS_SECRET_ACCESS_KEY": secret,
            "AWS_DEFAULT_REGION": region,
            "AWS_REGION": regions[1] or region,
        }
        # Clear the variables that temporary credentials in the shell would have set.
        temporary = "AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN", "AWS_CREDENTIAL_EXPIRATION"
        self.environment |= dict.fromkeys(temporary, "")
        if {"HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"} & os.environ.keys():
            direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY") or "localhost"
            self.environment |= dict.fromkeys(("NO_PROXY", "no_proxy"), f"{direct},127.0.0.1")
        RUNNING[self] = server

    def client(self, **options: Any) -> Any:
        """Return a boto3 client for this server, passing `options` to boto3.client.

        Raises ImportError if boto3 is not installed.
        """
        config = importlib.import_module("botocore.config").Config(proxies={})
        defaults = {
            "endpoint_url": self.url,
            "region_name": REGION,
            "aws_access_key_id": self.environment["AWS_ACCESS_KEY_ID"],
            "aws_secret_access_key": self.environment["AWS_SECRET_ACCESS_KEY"],
        }
        options["config"] = config.merge(options.get("config") or config)
        client = importlib.import_module("boto3").client("s3", **defaults | options)
        client.meta.events.register_first("choose-signer.s3", self._choose_signer)
        self._clients.add(client)
        return client

    def _choose_signer(self, signature_version: object, **_: object) -> str | None:
        """Presign with Signature Version 4 once the clock has been advanced.

        A Version 2 URL has no signing date, so the server could not tell that it was made after
        advance().
        """
        is_link = str(signature_version).endswith(("-query", "-post"))
        return "s3v4" if is_link and self._is_ahead else None

    def advance(
        self, days: float = 0, hours: float = 0, minutes: float = 0, seconds: float = 0
    ) -> datetime:
        """Move the server's clock forward, and return its new time.

        Use this to test lifecycle rules, Object Lock retention and the expiry of presigned URLs. It
        returns once everything that became due has happened. Raises ValueError for a negative
        duration, a stopped server or a cluster node.
        """
        span = timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds).total_seconds()
        if span < 0 or self._is_node or self not in RUNNING:
            raise ValueError("advance() needs a running standalone server and cannot go backward")
        with self._lock:
            self._is_ahead = True
            return to_date(self._server.advance(span))

    def reset(self, bucket: str = "*") -> None:
        """Delete all buckets, recreate the buckets of the `bucket` option, and undo advance().

        Given a bucket's name, in which * matches any text, leave other buckets and the clock alone.
        """
        with self._lock:
            self._server.reset(bucket)
            if bucket == "*":
                self._is_ahead = False

    def call(self, name: str, *arguments: Any) -> Any:
        """Call a method that an extension adds, in the server's process. It takes and returns JSON.

        Raises ValueError if no loaded extension has this method.
        """
        if name not in self._methods:
            raise ValueError(f"none of this server's extensions has the method {name!r}")
        with self._lock:
            return self._server.call(name, *arguments)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        """Return a method that an extension adds, such as events()."""
        if name not in vars(self).get("_methods", ()):
            raise AttributeError(f"neither this server nor its extensions have {name!r}")
        return functools.partial(self.call, name)

    @property
    def is_running(self) -> bool:
        """Whether the server has not been stopped, and this is not a forked process."""
        return self in RUNNING

    def stop(self) -> None:
        """Stop the server, and delete its data unless `data_dir` was given.

        This does nothing in a forked process.
        """
        if RUNNING.pop(self, None):
            for client in self._clients:
                client.close()
            self._running.close()
            names_to_store.cache_clear()
            lasting_cache.cache_clear()
            brief_cache.cache_clear()  # these caches would keep the server in memory

    def __exit__(self, *_: object) -> None:
        self.stop()


# The servers that this process has started and not yet stopped.
RUNNING: dict[RunningServer, EmbeddedServer | ServerProcess] = {}


def leave_all() -> None:
    """After a fork, leave all servers to the parent. Their threads do not run in the child."""
    for server in RUNNING.values():
        server.leave()
    RUNNING.clear()
    vars(HELD_LOG).update(vars(LogFile()), _held="")  # another thread may have held its lock


# Stop the servers that a program or a failed test has not stopped.
atexit.register(lambda: [*map(RunningServer.stop, list(RUNNING))])
if hasattr(os, "fork"):
    os.register_at_fork(after_in_child=leave_all)


def to_text(value: Any) -> Any:
    """Convert an option that is a list or a path to its command-line text."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return value if isinstance(value, (str, int, float)) else ",".join(map(to_text, value))


class Unverified(Credential):
    """Credentials whose secret key the server does not know: see `any_credentials` in start()."""

    def accepts(self, given: str, expected: str) -> bool:
        return True

    def is_root(self) -> bool:
        return True


def accept_any_credentials(args: Arguments) -> None:
    """Treat unknown access keys as admins, and ignore the session tokens that nobody issued.

    Raises ValueError if an option names an address that other machines could reach.
    """
    for address in (args.host, args.page_port.rpartition(":")[0].strip("[]")):
        if address not in ("", "localhost", "127.0.0.1", "::1"):
            raise ValueError(f"any_credentials works only on a loopback address, not on {address}")
    if args.distributed:
        raise ValueError("any_credentials cannot be used with distributed")
    args.any_credentials = True
    api: ServerApi = args.api
    issuers = api.steps_of(SESSION_WANTED)  # such as the temporary-keys extension

    def find_session(request: Request, access: str, token: str) -> Credential | None:
        for find in issuers:
            try:
                if found := find(request, access, token):
                    return found
            except S3Error as error:
                if error.code != "InvalidToken":  # an expired token stays expired
                    raise
        return find_user(request, access)

    api.step(USER_WANTED)(lambda settings, access: Unverified("admin", access, ""))
    api.step(SESSION_WANTED, first=True)(find_session)


def check_connections_are_wanted(args: Arguments, chosen: Mapping[str, object]) -> None:
    """Raise ValueError if a variable, and no option in `chosen`, leads to another server's data."""
    is_wanted = chosen.get("mirror") or "mirror" in str(chosen.get("extension"))
    if getattr(args, "mirror", None) and not is_wanted:
        raise ValueError(
            "ZS3_MIRROR would send the changes of this test server to your backup."
            ' Unset it and ZS3_EXTENSION, or pass extension="mirror" if you mean that'
        )
    for option in "bootstrap", "discover":
        if args.distributed and getattr(args, option) and not chosen.get(option):
            raise ValueError(
                f"{variable_of(option)} would make this test server a node of your cluster, which"
                f" reset() would then empty. Unset it, or pass {option}= if you mean that"
            )


def _test_arguments(chosen: Mapping[str, object], running: contextlib.ExitStack) -> Arguments:
    """Parse the options of start(). Closing `running` unloads the extensions."""
    flags = [
        f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}")
        for name, value in chosen.items()
        if value is not False
    ]
    args = read_arguments(flags)
    running.callback(unload_extensions, args.api)
    args.fsync = wants_flushes(args, by_default=False)
    return args


def start(
    *,
    own_process: bool = False,
    any_credentials: bool = False,
    listen_on: str = "127.0.0.1",
    **options: Unpack[StartOptions],
) -> RunningServer:
    """Start a server in this process, with a free port and a temporary data directory.

    The server is ready when this function returns. It takes the command-line options as keyword
    arguments: start(bucket=["photos"], quiet=False). Raises ValueError for an invalid option.

    Pass own_process=True if your client library holds the GIL while it waits for a response.

    With any_credentials=True, an access key that is not in `acl` is an admin whose signatures are
    not verified, and made-up session tokens are ignored. The command line has no such option.

    The server ignores `host`, so that a configuration for production cannot expose it. Only
    `listen_on` changes its address.
    """
    chosen: dict[str, Any] = {"port": 0, "quiet": True, "upload_expiry": 0, "cloud_headers": True}
    if own_process and sys.platform == "win32":
        raise ValueError("own_process needs a Unix system such as Linux")
    if any_credentials:  # not minioadmin, which applications use with secrets of their own
        chosen["acl"] = "admin:zs3-test-access-key:zs3-test-secret-key"
    chosen |= {name: to_text(value) for name, value in options.items() if value is not None}
    with contextlib.ExitStack() as running:  # stops the server if an error occurs
        if not (own_process or "data_dir" in chosen):
            chosen["data_dir"] = tempfile.mkdtemp(prefix="zs3-")
            running.callback(shutil.rmtree, chosen["data_dir"], ignore_errors=True)
        args = _test_arguments(chosen, running)
        known = {option.name.replace("-", "_") for option in args.api.options}
        if unknown := options.keys() - known:  # not parsed above if None or False
            raise ValueError(f"unknown option: {min(unknown)}")
        check_connections_are_wanted(args, chosen)
        if any_credentials:
            accept_any_credentials(args)
        if own_process:
            chosen |= {"any_credentials": any_credentials, "listen_on": listen_on}
            process = running.enter_context(ServerProcess(chosen))
            args.port = process.port
            args.data_dir = process.data_dir
            return RunningServer(args, process, running.pop_all())
        args.is_for_tests = True
        prepare_folder(args)
        assert args.data_directory
        running.callback(args.data_directory.close)
        for warning in args.warnings:
            LOG.warning("%s", warning)
        args.host = listen_on
        if not args.page_port:
            args.page_port = "" if args.no_page else "0"
        listeners = [running.enter_context(listener) for listener in open_listeners(args)]
        try:
            store = open_store(args)
        except SystemExit as error:  # a cluster node failed to start
            raise ValueError(str(error)) from None
        running.callback(store.close)
        service = Service(store, make_settings(args))
        node_of(store).start()
        server = EmbeddedServer(listeners[0], service, args.log_format, others=listeners[1:])
        server.accepting.start()
        running.callback(server.stop)
        for bucket in args.bucket:
            store.create_bucket(bucket)
        service.ready = True
        return RunningServer(args, server, running.pop_all())


def serve_parent() -> None:
    """Run the server of a ServerProcess, and call the methods that the parent process asks for."""
    parent = int(sys.argv[2])
    try:
        server = start(**json.loads(sys.stdin.readline()))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return print(json.dumps([error.errno, error.strerror]))
    with server:
        print(json.dumps([[server.url.rpartition(":")[2], server.data_dir], ""]), flush=True)
        while os.getppid() == parent:
            if not select.select([0], [], [], 1)[0]:
                continue
            if not (line := sys.stdin.readline().strip()):
                break
            method, *arguments = json.loads(line)
            try:
                answer = [getattr(RUNNING[server], method)(*arguments), ""]
            except ValueError as error:
                answer = [None, str(error)]
            print(json.dumps(answer), flush=True)
