"""Explains an invalid bucket name in a test's report. Amazon's response doesn't name the rule."""

import re

from zs3 import MAX_BUCKET_CHARS, MIN_BUCKET_CHARS, is_bucket_name

# What is wrong with a name -> the rule. Only is_bucket_name decides whether a name is valid.
RULES = {
    r"[^a-z0-9.-]": "may contain only lowercase letters, digits, hyphens and periods",
    r"^[.-]|[.-]$": "must begin and end with a letter or digit",
    r"\.\.": "must not contain two adjacent periods",
    r"^\d+\.\d+\.\d+\.\d+$": "must not look like an IP address",
}


def broken_rule(name: str) -> str:
    """Return a sentence with the first naming rule that an invalid bucket name breaks."""
    if not MIN_BUCKET_CHARS <= len(name) <= MAX_BUCKET_CHARS:
        return f"A bucket name must have {MIN_BUCKET_CHARS} to {MAX_BUCKET_CHARS} characters."
    for pattern, rule in RULES.items():
        if re.search(pattern, name):
            return f"A bucket name {rule}."
    part = "prefix" if is_bucket_name(f"z{name[1:]}") else "suffix"
    return f"A bucket name must not have a {part} that Amazon S3 reserves."
