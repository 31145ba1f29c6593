"""Post the queued events in order, and try again until their URLs accept them."""

import http.client
import os
import time
from collections.abc import Callable

from zs3 import LOG, S3Error, Service, Settings, Store

from ..._remote.remote_errors import describe_error
from ...server.api import api_of
from ...server.serving.jobs import start_job
from .._queues.durable_queue import DurableQueue, Entry
from .._queues.polling import Poller
from .delivery import Receiver, ReceiverError, object_path
from .queues import OVERFLOW_QUEUE, Queues, find_pattern
from .unknown_outcomes import has_happened

POLL_SECONDS = 0.2
MAX_RETRY_SECONDS = 10.0


def record_failure(queue: DurableQueue, host: str, entry: Entry | None, error: Exception) -> None:
    """Log why a queue is stuck, unless the log has just said so, and keep it for the report."""
    is_rejected = isinstance(error, ReceiverError) and 400 <= error.status < 500
    text = f"cannot send events to {host}: {describe_error(error)}"
    if entry and isinstance(error, ReceiverError):
        about = "".join(
            f" for {object_path(each)!r}" for each in entry.message[1].get("Records", [])
        )
        text += f". To skip the event{about}, delete {queue.directory}/{entry.name}"
    state = queue.state.read()
    is_repeated = state.get("last_error") == text and state.get("online") is False
    if not is_repeated or state.get("process") != os.getpid():
        LOG.warning("events: %s", text)
    queue.state.set_error(text, online=False, is_rejected=is_rejected, process=os.getpid())


class Senders:
    """Sends the events of one server."""

    def __init__(self, queues: Queues) -> None:
        self._queues = queues

    def send_events(
        self,
        store: Store,
        settings: Settings,
        queue: DurableQueue,
        is_sender: Callable[[], bool] = lambda: True,
    ) -> bool:
        """Post a queue's events in order, until one fails. Return False if the first fails."""
        receivers: dict[str, Receiver] = {}
        host = "their URL"
        entry = None
        has_sent = False
        try:
            for entry in self._queues.unclaimed(queue):
                arn, message = entry.message
                pattern = find_pattern(arn, settings)
                if not pattern:
                    subject = repr(arn) if arn else "buckets without a configuration"
                    raise ValueError(f"--events has no URL for {subject}")
                if pattern not in receivers:
                    url = settings.options["events"][pattern]
                    receivers[pattern] = Receiver(
                        url, pattern == "aws", api_of(settings).trusted_paths
                    )
                host = receivers[pattern].host
                is_due = has_happened(store, entry)
                if not is_sender():
                    break
                if is_due:
                    if not receivers[pattern].post(arn, message):
                        queue.count_loss(f"the emulator has no {arn!r}")
                    if not has_sent:
                        queue.state.set(online=True, is_rejected=False)
                    has_sent = True
                queue.remove(entry.name)
        except (OSError, ValueError, S3Error, http.client.HTTPException) as error:
            record_failure(queue, host, entry, error)
            if isinstance(error, ReceiverError) and not settings.is_for_tests:
                time.sleep(error.retry_seconds)  # each entry of --events has its own thread
            return has_sent
        finally:
            for receiver in receivers.values():
                receiver.close()
        return True

    def try_sending(
        self, service: Service, queue: DurableQueue, is_sender: Callable[[], bool]
    ) -> bool:
        """Like self.send_events(), but record every exception instead of raising it."""
        try:
            queue.tidy()
            return self.send_events(service.store, service.settings, queue, is_sender)
        except Exception as error:  # a damaged file must not end the thread without a trace
            record_failure(queue, "their URL", None, error)
            return False

    def keep_sending(self, service: Service, name: str) -> None:
        """Send a queue's events until the server stops. Only one worker process at a time does so.

        The sender of OVERFLOW_QUEUE serves all queues that belong to no entry of --events."""
        own = self._queues.queue_for(service.settings, name)
        poller = Poller(service.settings)
        pause = POLL_SECONDS
        while True:
            own.wait_to_become_sender("events")
            served = (
                self._queues.other_queues(service.settings) if name == OVERFLOW_QUEUE else [own]
            )
            stuck = [
                queue for queue in served if not self.try_sending(service, queue, own.is_sender)
            ]
            pause = min(2 * pause, MAX_RETRY_SECONDS) if stuck else POLL_SECONDS
            poller.wait(pause, is_idle=not stuck)

    def start_senders(self, service: Service) -> None:
        """Start the senders as their queues appear. Does not return.

        Each entry of --events gets a thread, and all other queues share one thread."""
        entries = service.settings.options["events"]
        if not entries:
            LOG.warning("events: no events are sent, because --events has no URL")
        started: set[str] = set()
        poller = Poller(service.settings)
        while True:
            is_waiting = False  # for a thread
            for name, queue in self._queues.all_queues(service.settings).items():
                sender = name if name in entries else OVERFLOW_QUEUE
                if sender not in started:
                    if start_job("send_events", self.keep_sending, service, sender):
                        started.add(sender)
                    else:
                        is_waiting = True
                if sender != name:
                    queue.save_unsaved()  # another process may be its sender
            poller.wait(POLL_SECONDS, is_idle=not is_waiting)
