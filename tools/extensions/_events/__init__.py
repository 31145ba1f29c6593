"""The rules and the delivery of the events extension. This package is private."""
