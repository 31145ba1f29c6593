"""How the mirror extension decides what to send, and sends it. This package is private."""
