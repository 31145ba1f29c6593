"""The code behind the extension users.py. README.md has its design."""
