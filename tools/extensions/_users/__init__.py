"""The code behind the extension users.py. docs/internals/users.md has its design."""
