"""`trimaran recover`: rebuilds a cluster from one node after a majority is permanently lost."""

from __future__ import annotations

import secrets
import sys
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter

from trimaran.api.http.times import timestamp
from trimaran.cli.terminal.files import UserPath
from trimaran.cli.terminal.output import CommandError, Exit, Json, UsageError, print_json, print_stderr, print_table

if TYPE_CHECKING:
    from trimaran.cluster.replica.recovery import StoreSummary, Survivor


def recover(
    *,
    data: Annotated[UserPath, Parameter(help="The stopped node's data directory.")],
    force: Annotated[bool, Parameter(help="Turn this node into a new single-node cluster.")] = False,
    confirm: Annotated[str | None, Parameter(help="The cluster's name, to confirm without a prompt.")] = None,
    address: Annotated[
        str | None, Parameter(help="HOST:PORT of the node's Raft port. Default: the recorded address.")
    ] = None,
    json: Json = False,
) -> int:
    """Turn one stopped node into a new cluster, after a majority of the nodes is permanently lost.

    If a majority can be restarted, do that instead: nothing is lost. Otherwise inspect every remaining node, and
    recover the one with the newest log: the highest last_term, and then the highest last_index.

    ```
    trimaran recover --data /var/lib/trimaran
    trimaran recover --data /var/lib/trimaran --force
    ```

    Without --force, the command only describes the directory. With it, and after you type the cluster's name, the node
    becomes a single-node cluster with a new name. Writes that the others acknowledged without this node are lost. A
    lost node that comes back is rejected: empty its directory, give it a new name, and add it.
    """
    from trimaran.cluster.replica.identity import IdentityError
    from trimaran.cluster.replica.recovery import NotRecoverableError, survivor
    from trimaran.storage.base.disk import UnusableError
    from trimaran.storage.base.protocols import StorageFailure

    try:
        with survivor(data) as node:
            name, found = node.identity.node, node.summarize()
            _show(node, found, json=json)
            if not force:
                return Exit.DONE
            own = address or node.address
            if not own:
                raise UsageError(f"no address of {name} is recorded: give its --raft with --address")
            _check_address(own)
            _warn(node, found)
            _confirm(found[0].membership.cluster, confirm)
            alone = node.recover(own, secrets.token_hex(8))
    except (IdentityError, UnusableError) as error:
        raise CommandError(str(error)) from error
    except (NotRecoverableError, StorageFailure) as error:
        raise CommandError(f"{data}: {error}") from error
    except OSError as error:
        raise CommandError(f"{data}: {error.strerror}: fix that, and run this again") from error
    print_stderr(
        f"{name} is now the only node of cluster {alone.cluster}. Start it, and add empty nodes with "
        f"trimaran cluster add, under names other than {', '.join(alone.removed) or 'its own'}"
    )
    return Exit.DONE


def _check_address(text: str) -> None:
    from trimaran.api.input.addresses import Address, AddressError

    try:
        Address.parse(text)
    except AddressError as error:
        raise UsageError(f"--address: {error}") from error


def _show(node: Survivor, found: list[StoreSummary], *, json: bool) -> None:
    facts = [
        {
            "shard": shard.number,
            "cluster": each.membership.cluster,
            "node": node.identity.node,
            "voters": sorted(each.membership.voters),
            "last_term": each.last_term,
            "last_index": each.last_index,
            "applied_index": each.applied_index,
            "last_entry_at": timestamp(each.clock_ms) if each.clock_ms else None,
            "complete": each.is_complete,
            "damage": shard.damage,
            "removed": each.is_removed,
        }
        for shard, each in zip(node.shards, found, strict=True)
    ]
    if json:
        print_json({"shards": facts})
        return
    for shard in facts:
        print_table(("field", "value"), [(field, _formatted(value)) for field, value in shard.items()])


def _formatted(value: Any) -> Any:
    return ", ".join(value) if isinstance(value, list) else value


def _warn(node: Survivor, found: list[StoreSummary]) -> None:
    name = node.identity.node
    others = sorted({other for each in found for other in each.membership.members} - {name})
    warnings = []
    for shard, each in zip(node.shards, found, strict=True):
        of = f"shard {shard.number}: " if len(found) > 1 else ""
        at = f" at {timestamp(each.clock_ms)}, cluster time" if each.clock_ms else ""
        warnings.append(
            f"{of}this node's log ends with entry {each.last_index} of term {each.last_term}{at}. Later writes "
            "are LOST. That includes acks, so messages that were already processed may be delivered again."
        )
        if each.last_index > each.applied_index:
            warnings.append(
                f"{of}{each.last_index - each.applied_index} entries here are not known to be acknowledged. They are "
                "kept: requests whose outcome was unknown may take effect."
            )
        if not each.is_complete:
            warnings.append(
                f"{of}this replica is NOT COMPLETE: the node had lost data, and may not have caught up again. "
                "Recover another node if there is one."
            )
        if shard.damage is not None:
            warnings.append(f"{of}this store is DAMAGED: {shard.damage}. Recover another node if there is one.")
        if each.is_removed:
            warnings.append(
                f"{of}the cluster had REMOVED this node: its data is outdated. Recover another if possible."
            )
    if others:
        warnings.append(
            f"{', '.join(others)} can never rejoin with their data or their names. Make sure that they "
            "stay down: if a majority of them restarts, it will serve clients as the old cluster."
        )
    print_stderr(
        "\n".join(["", "You are about to turn this node into a new cluster:", *(f"  - {d}" for d in warnings)])
    )


def _confirm(cluster: str, given: str | None) -> None:
    if given is None:
        if not sys.stdin.isatty():
            raise UsageError(f"there is no terminal to confirm on: add --confirm {cluster}")
        print_stderr(f"\nType the cluster's name, {cluster}, to confirm:")
        given = sys.stdin.readline().strip()
    if given != cluster:
        raise UsageError(f"{given!r} is not the cluster's name, {cluster}: nothing was done")
