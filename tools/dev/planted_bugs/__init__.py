"""The code behind tools/dev/mutate.py."""
