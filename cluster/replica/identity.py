"""Identity: whose data a directory holds, and which cluster is which.

Two clusters may have the same nodes at the same addresses: this one, and an earlier life of it, whose disks may still
lie around. So the identity of a cluster is random. It is made when the cluster is founded:

* Each node makes a random number with its store, and keeps it before it says anything. It says it in every hello.
* A founding needs all nodes (`cluster.raft.trust`), so who campaigns in one has heard them all. The identity is a
  digest of all their numbers: two who campaign at once come to the same. It is kept in the transaction of the
  candidacy, and said anew on all connections before anybody is asked for a vote.
* Any other empty node is *blank* until it first votes for somebody or follows a leader. Then it takes the identity of
  that one, in the same transaction, and leaves everybody of another cluster. Being connected does not bind it to
  anybody: otherwise the first old disk that speaks to it would have it.

Crashes. Before the first candidacy is durable nobody has heard of an identity, and all begin again with the same
numbers. After it the candidate has the identity for good, and says so in its next hello; whoever else campaigns in that
founding takes it over instead of making one. A node whose disk is replaced meanwhile has another number, but is blank,
and takes the identity that is there. Only if a disk is replaced in the milliseconds between two candidacies at once can
there be two identities: the two refuse each other, and as nothing was ever stored, either may be emptied.

Until then the nodes of a new cluster know one another by a digest of their configured names and addresses. Clusters
that were founded by earlier releases have that for their identity, and keep it.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from trimaran.storage.base.private_files import ensure_private_folder, read_private_file, write_atomically

FILE = "identity.json"


class IdentityError(Exception):
    """The data directory belongs to another node or cluster, or cannot be used. The message is for the operator."""


class Identity(msgspec.Struct, frozen=True):
    """`cluster` is a digest of the peers at the node's first start: by it the nodes of a new cluster find together."""

    node: str
    cluster: str
    members: list[str]


def store_name(shard: int, node: str, cluster: str) -> str:
    """Return the name that a shard's store remembers, so that it is not mistaken for another one's."""
    return f"shard {shard} of node {node} of cluster {cluster}"


def read(directory: Path) -> Identity:
    """The identity in a data directory. Raises `IdentityError`."""
    path = directory / FILE
    try:
        return msgspec.json.decode(read_private_file(path), type=Identity)
    except OSError as error:
        raise IdentityError(f"{path} cannot be used: {error.strerror}") from error
    except msgspec.MsgspecError as error:
        raise IdentityError(f"{path} is damaged: {error}; restore it, or start with an empty directory") from error


def initial_identity(node: str, peers: Mapping[str, str]) -> Identity:
    """The identity of `node` in a new cluster of these peers (name → address)."""
    text = ",".join(f"{name}={address}" for name, address in sorted(peers.items()))
    return Identity(node, hashlib.blake2b(text.encode(), digest_size=8).hexdigest(), sorted(peers))


def new_cluster_id(data_ids: Mapping[str, str]) -> str:
    """The identity of a cluster that is founded by nodes with these random numbers (name → number)."""
    text = ",".join(f"{name}={data_id}" for name, data_id in sorted(data_ids.items()))
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def claim_directory(directory: Path, node: str, peers: Mapping[str, str]) -> Identity:
    """Check that `directory` is this node's, or make it so if it is new. Raises `IdentityError`.

    Whether the peers may be others than at its first start is for the shard to say, which knows the cluster's record.
    """
    path = directory / FILE
    try:
        ensure_private_folder(directory)
        if not os.path.lexists(path):
            write_atomically(path, msgspec.json.encode(initial_identity(node, peers)))
    except OSError as error:
        raise IdentityError(f"the data directory {directory} cannot be used: {error.strerror}") from error
    identity = read(directory)
    if identity.node != node:
        raise IdentityError(f"{directory} holds the data of node {identity.node}, but this is --node {node}")
    return identity
