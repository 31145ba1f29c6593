"""Chooses the secret from which a node derives the cluster's key."""

import argparse
import secrets

import zs3
from zs3 import LOG
from zs3_dist import Seal


def possible_secrets(args: argparse.Namespace) -> list[str]:
    """Return --cluster-secret, or else each admin's credentials, sorted by access key."""
    if args.cluster_secret:
        return [args.cluster_secret]
    admins = sorted(each for each in args.credentials.values() if each.is_root())
    return [f"{admin.access}\0{admin.secret}" for admin in admins]


def cluster_secret(args: argparse.Namespace) -> str:
    """Return the secret with which a node starts."""
    for secret in possible_secrets(args):
        return secret
    raise SystemExit("zs3: distributed mode needs --cluster-secret, or an admin in --acl")


def revoke_secret(seal: Seal, args: argparse.Namespace, _: zs3.Service) -> None:
    """After a reload, stop using a secret that came from credentials that are now revoked."""
    possible = possible_secrets(args)
    if seal.secret not in possible:
        seal.use_secret(possible[0] if possible else secrets.token_hex())
        LOG.warning(
            "the cluster secret came from the revoked admin. This node now talks only to nodes that"
            " have the same admins. To avoid that in future, set --cluster-secret"
        )
