"""Only copies of the users extension from 1.15.0 or earlier import this file."""

from .._shared.accounts import *  # noqa: F403
from .._shared.accounts import Accounts
from .policy.policies import with_built_in

# They call this method, which the class can't define, because _shared must not import _minio.
Accounts.all_policies = lambda self: with_built_in(self.policies)  # type: ignore[attr-defined]
