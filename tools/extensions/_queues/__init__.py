"""The durable queues of the mirror and of event notifications. This package is private."""
