from zs3 import *  # shared values and queues on disk, for other extensions


def shared_value(settings: Settings, name: str, change: Callable[[Any], Any]) -> Any:
    """Replace the JSON in the file .NAME, at first None, by change(value). Returns the new one."""
    os.makedirs(os.path.dirname(path := f"{settings.options['data_dir']}/.{name}"), exist_ok=True)
    with flocked(path) as file:
        value, old = None, file.readall().partition(b"\n")[0]  # the rest is of a longer value
        with contextlib.suppress(ValueError):  # it is new, or the power was lost
            value = json.loads(old)
        if (new := json_text(value := change(value)).encode()) != old:
            file.seek(0)
            write_all(file.fileno(), memoryview(new + b"\n"))
        return value


class Outbox:
    """A queue of JSON messages, files in the folder .NAME. Each is sent at least once."""
    numbers = itertools.count()  # order the messages of one tick of a clock, which tests can stop

    def __init__(self, settings: Settings, name: str) -> None:
        self.folder = f"{settings.options['data_dir']}/.{name}"
        self.flush = sync if settings.options["fsync"] else lambda *paths: None

    @contextlib.contextmanager
    def adding(self, message: Any) -> Iterator[None]:
        """Store a message before a change, and confirm it by a second line after the change."""
        path = f"{self.folder}/{time.time_ns():020}-{next(self.numbers):012x}{secrets.token_hex(4)}"
        with contextlib.ExitStack() as lock:
            try:
                os.makedirs(self.folder, exist_ok=True)
                file = lock.enter_context(flocked(path)).fileno()
                write_all(file, memoryview(f"{json_text(message)}\n".encode()))
                self.flush(path, self.folder)
            except OSError as error:  # the change can make room on a full disk
                LOG.error("lost a message for %s: %s", self.folder, error)
                return (yield)
            try:
                yield
            except (S3Error, ClientDisconnected) as error:
                if getattr(error, "status", 0) < 500:  # otherwise, the change may have happened
                    os.unlink(path)
                raise
            with contextlib.suppress(OSError):  # it stays unconfirmed
                os.write(file, f"{json_text(message)}\n".encode())
                os.rename(path, f"{self.folder}/{time.time_ns():020}{path[-21:]}")

    def __iter__(self) -> Iterator[tuple[Any, bool]]:
        """Yield (message, whether it is confirmed) in order. Deletes it when the loop goes on."""
        last = sorted_names(self.folder)[-1:]  # a list can miss files that are added meanwhile
        for name in [name for name in sorted_names(self.folder) if [name] <= last]:
            path = f"{self.folder}/{name}"  # it may have been sent, or be locked by its change
            with contextlib.suppress(FileNotFoundError, BlockingIOError), open(path, "r+b") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if lines := re.findall(rb"(?m)^[^\0\n]+\n", file.read(os.stat(path).st_size)):
                    yield json.loads(lines[-1]), len(lines) > 1
                if lines or os.stat(path).st_mtime < time.time() - 60:  # otherwise, it is new
                    os.unlink(path)

    def keep_sending(self, send: Callable[[], bool], pause: float = 0.0) -> None:
        """Call send() for good, in one process at a time; less often while it returns False."""
        os.makedirs(self.folder, exist_ok=True)
        with flocked(f"{self.folder}.lock"):
            while True:
                time.sleep(pause := 0.2 if send() else min(2 * pause + 0.2, 10.0))
