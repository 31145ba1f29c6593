"""The Deny statements of bucket policies, which are all that a restore copies without an option."""

import json
from typing import Any

from ..server.documents import shallow


def statements_of(policy: bytes) -> list[Any]:
    """Return the statements of a policy, as JSON. Raises ValueError."""
    match json.loads(shallow(policy.decode())):
        case {"Statement": dict(statement)}:
            return [statement]
        case {"Statement": list(statements)} if all(isinstance(each, dict) for each in statements):
            return statements
    raise ValueError("the policy has no valid statements")


def denials_of(policies: list[bytes]) -> bytes:
    """Return one policy with only the Deny statements of some policies, or nothing."""
    denials = []
    for policy in policies:
        new = [each for each in statements_of(policy) if each not in denials]
        denials += [each for each in new if each.get("Effect") == "Deny"]
    if not denials:
        return b""
    if denials == statements_of(policies[0]):
        return policies[0]
    return json.dumps(json.loads(policies[0]) | {"Statement": denials}).encode()
