"""Commands for a rolling upgrade: `cluster may-stop`, `cluster upgrade` and `cluster upgrade finish`."""

from __future__ import annotations

import time
from contextlib import suppress
from math import inf
from typing import Annotated, TypedDict

from cyclopts import App, Parameter

from trimaran import __version__
from trimaran.api.responses import EncryptionOut, LevelOut, NodeStatus, ProblemsOut, Status
from trimaran.cli import old_retention
from trimaran.cli.setup import encryption
from trimaran.cli.terminal.client import Client, Unavailable
from trimaran.cli.terminal.options import Duration
from trimaran.cli.terminal.output import (
    CommandError,
    Exit,
    print_line,
    print_stderr,
    print_table,
    printable,
)
from trimaran.cli.terminal.polling import PROGRESS_S, REMINDER_S, Poller
from trimaran.cli.terminal.prompt import Yes, confirm, is_declined
from trimaran.cli.terminal.replicas import in_shard, is_ready, leader_of, replicas_by_shard
from trimaran.cli.terminal.runner import Result, runner
from trimaran.storage.base.wording import counted
from trimaran.storage.levels import LAST_RELEASE, LEVEL_SERVED, UNLIMITED_RETENTION_LEVEL

REPORT_LAG_MS = 1000
"""The minimum time that `may-stop` waits. Under load, followers lag by a few entries in any single report."""
KEY_CHECK_TIMEOUT_S = 10.0
"""The longest wait for a node to check its files again."""
KEY_POLL_S = 0.1
_FINISH = "trimaran cluster upgrade finish"


class _Release(TypedDict):
    """A node's release and highest level: None if the node that responded does not know them."""

    name: str
    release: str | None
    level_max: int | None


class _Upgrade(TypedDict):
    """The state of an upgrade, as `cluster upgrade --json` prints it."""

    level: int
    possible_level: int
    nodes: list[_Release]


upgrade = App(
    name="upgrade",
    help="""Show each node's release and the cluster's level, or finish an upgrade.

    ```
    trimaran cluster upgrade
    trimaran cluster upgrade finish
    ```
    """,
)


@runner
def may_stop(
    client: Client,
    node: Annotated[str, Parameter(help="The name of the node that you want to stop.")],
    /,
    *,
    wait: Annotated[Duration, Parameter(help="Wait this long for it to become safe, such as 30s or 10m.")] = 0,
    ignore_missing_key: Annotated[
        bool, Parameter(help="Agree although the node has a key or a certificate only in memory.")
    ] = False,
) -> Result:
    """Check that the cluster keeps serving if a node stops now.

    It does if the other voters are a majority that is reachable and ready, and that has every log entry which the
    leader had when this command began. That must hold for every shard of the node, and the shards must not be changing.
    The node must also be able to start again with its current settings and the files that they name.
    Stop one node at a time.

    ```
    trimaran cluster may-stop n2 --wait 10m && systemctl restart trimaran
    ```

    Exit code 1: the node must not stop; the reasons are printed.
    """
    reasons = _wait_until_safe(client, node, max(wait, REPORT_LAG_MS) / 1000, ignore_missing_key)
    document = {"node": node, "may_stop": not reasons, "reasons": reasons}
    if not reasons:
        return Result(document, printable(f"{node} may stop"))
    refusal = printable(f"trimaran: {node} must not stop now: {'; '.join(reasons)}")
    return Result(document, lambda: print_stderr(refusal), code=Exit.FAILED)


def _wait_until_safe(client: Client, node: str, wait_s: float, ignores_keys: bool) -> list[str]:
    """Poll until `node` may stop, or until the time is up. Returns the reasons why it must not."""
    # If no node responds, continue: the polling loop below reports the outage.
    with suppress(Unavailable):
        _wait_for_file_check(client, node)
    poller = Poller(client, printable(f"Do not stop {node} until the cluster responds."), wait_s, outage_s=inf)
    needed_indexes: dict[int, int | None] = {}
    shown: list[str] = []
    for cluster in poller.responses("GET", "/v1/cluster", returns=Status):
        reasons = _reasons_against_restart(client, node, ignores_keys=ignores_keys)
        if cluster.get("shards_changing"):
            reasons.append("the shards are being changed")
        for shard in replicas_by_shard(cluster):
            needed_indexes[shard] = needed_indexes.get(shard) or leader_index(cluster, shard)
            reasons += reasons_against_stopping(cluster, node, needed_indexes[shard], shard)
        if poller.is_late or not reasons:
            break
        if poller.report(f"waiting: {'; '.join(reasons)}", after_s=REMINDER_S if reasons == shown else PROGRESS_S):
            shown = reasons
    return reasons


def _wait_for_file_check(client: Client, node: str) -> None:
    """Wait until `node` has checked its files again, and so has noticed any removed or replaced file.

    A timeout ends the wait without an error. A node that has stopped checking its files may be stuck and need a
    restart, which the `may-stop` command must not prevent.
    """
    began_s = time.monotonic()
    first = 0
    while True:
        found = client.request("GET", encryption.PATH, returns=EncryptionOut)
        # The count of the node's checks is missing until its first report arrives.
        numbers = [each.get("check_number", 0) for each in found["nodes"] if each["node"] == node]
        if not numbers:
            return
        first = first or numbers[0]
        # Wait until the count has risen by two. The next check to finish may have read the files before this command
        # started, so only the check after that is certain to see their current state.
        if numbers[0] >= first + 2 or time.monotonic() - began_s >= KEY_CHECK_TIMEOUT_S:
            return
        time.sleep(KEY_POLL_S)


def _reasons_against_restart(client: Client, node: str, *, ignores_keys: bool = False) -> list[str]:
    """Return why the node could not start again with its current files."""
    try:
        found = client.request("GET", encryption.PATH, returns=EncryptionOut)
        problems = client.request("GET", "/v1/problems", returns=ProblemsOut)["problems"]
    except Unavailable:
        return ["its files could not be checked"]
    codes = {"restart-would-fail"} if ignores_keys else {"restart-would-fail", "tls-files-unusable"}
    own = (each for each in problems if each["code"] in codes and each.get("node") == node)
    reasons = [f"{each['what']}. {each['remedy']}" for each in own]
    if ignores_keys:
        return reasons
    for nodes, last_resort in (
        (found["nodes"], "To give it a new key and an empty disk, add --ignore-missing-key"),
        (found["seal"]["nodes"], "If every copy is lost, see trimaran keys reset --help"),
    ):
        for each in nodes:
            if each["node"] == node and each["state"] == "key-missing":
                reasons.append(f"{each['next_step']} {last_resort}")
    return reasons


def leader_index(cluster: Status, shard: int = 0) -> int | None:
    """Return the last index in the log of a shard's leader, or None if no leader is known."""
    leader = leader_of(cluster, shard)
    return next((node["held_index"] for node in replicas_by_shard(cluster)[shard] if node["name"] == leader), None)


def reasons_against_stopping(cluster: Status, name: str, needed_index: int | None, shard: int = 0) -> list[str]:
    """Return why a shard needs the node `name`; empty if it does not. Raises `CommandError` if waiting cannot help."""
    nodes = replicas_by_shard(cluster)[shard]
    if shard and name not in {node["name"] for node in nodes}:
        return []
    if not nodes:
        return [f"{cluster['node']} is still starting"]
    if name not in {node["name"] for node in nodes}:
        raise CommandError(printable(f"{name} is not a member: name one of {', '.join(n['name'] for n in nodes)}"))
    voters = [node for node in nodes if node["role"] == "voter"]
    others = [node for node in voters if node["name"] != name]
    majority = len(voters) // 2 + 1
    if len(others) < majority and shard:
        if cluster.get("shards_changing"):  # the change may add a replica
            return [in_shard(shard, "it has too few replicas")]
        raise CommandError(
            f"{name} cannot stop without an outage of shard {shard}: a shard needs three replicas for that, and this "
            f"one has {len(voters)}. Give it more (see trimaran shards), or accept the outage"
        )
    if len(others) < majority:
        raise CommandError(
            f"{name} cannot stop without an outage: a cluster needs three voters for that, and this one has "
            f"{len(voters)}. Add nodes with trimaran cluster add, or accept the outage"
        )
    if needed_index is None or leader_of(cluster, shard) is None:
        return [in_shard(shard, "no leader is known")]
    # If so many disks are full that sends are refused already, full nodes count as ready. The remedy is a restart with
    # a higher limit, which this check must not block.
    if 2 * sum("shortage" in node for node in voters) >= len(voters):
        others = [node | {"trouble": None} if is_ready(node) else node for node in others]
    reasons = [f"{node['name']} {reason}" for node in others if (reason := _not_ready_reason(node, needed_index))]
    return [in_shard(shard, reason) for reason in reasons] if len(others) - len(reasons) < majority else []


def _not_ready_reason(node: NodeStatus, needed_index: int) -> str | None:
    """Return why the cluster cannot count on a node, or None."""
    if not node["reachable"]:
        return "is unreachable"
    if node["trouble"] is not None:
        return f"is not ready ({node['trouble']})"
    if node["copy_percent"] is not None:
        return f"is catching up from a snapshot ({node['copy_percent']} %)"
    if (node["held_index"] or 0) < needed_index:
        return f"is catching up (entry {node['held_index'] or 0:,} of {needed_index:,})"
    return None


@upgrade.default
@runner
def status(client: Client) -> Result:
    """Show each node's release, the cluster's level, and the next step of an upgrade.

    ```
    trimaran cluster upgrade --json | jq .level
    ```
    """
    found = _read_upgrade(client)
    return Result(found, lambda: _print_upgrade(client, found))


def _print_upgrade(client: Client, found: _Upgrade) -> None:
    level = found["level"]
    possible = found["possible_level"]
    nodes = found["nodes"]
    print_line(f"level {level}" + (f"; all nodes support level {possible}" if possible > level else ""))
    print_table(("node", "release", "highest level"), ([n["name"], n["release"], n["level_max"]] for n in nodes))
    if obstacle := _obstacle(found):
        print_line(f"{obstacle}.")
    elif possible > level and level < LEVEL_SERVED:
        # A node of this release that becomes the leader raises the level by itself, so no way back can be promised.
        print_line(f"The previous upgrade is not finished. Finish it before you upgrade a node: {_FINISH}")
    elif possible > level:
        print_line(f"Any node can still go back to the release of level {level}, but no further. To finish: {_FINISH}")
    else:
        print_line("No upgrade is waiting to be finished.")
        with suppress(CommandError):  # the releases and the level are known even while the queues cannot be listed
            if level >= UNLIMITED_RETENTION_LEVEL and (queues := old_retention.find_queues(client)):
                count = counted(len(queues), "queue")
                print_line(f"The old default retention of 14 days still applies to {count}. To end it: {_FINISH}")


@upgrade.command
@runner
def finish(
    client: Client,
    *,
    keep_retention: Annotated[bool, Parameter(help="Let queues keep the old default retention of 14 days.")] = False,
    yes: Yes = False,
) -> Result:
    """Finish an upgrade: raise the cluster to the highest level that all nodes support.

    This turns on the new release's rules and features. Afterwards no node can go back to an older release.

    The command then lists the queues that merely have the old default retention of 14 days. Unless you decline, they
    keep their messages until they are acked, as new queues do. It is safe to interrupt and to repeat the command.

    ```
    trimaran cluster upgrade finish --yes
    ```

    Exit code 1: a node is unreachable, or still runs an older release.
    """
    found = _read_upgrade(client)
    level = found["level"]
    possible = found["possible_level"]
    if obstacle := _obstacle(found):
        raise CommandError(obstacle)
    if possible > level:
        confirm(f"After this, releases below level {possible} cannot run in this cluster.", yes=yes)
        level = client.request("PUT", "/v1/cluster/level", {"level": possible}, returns=LevelOut)["level"]
    changed = _end_old_retention(client, keep=keep_retention, yes=yes) if level >= UNLIMITED_RETENTION_LEVEL else []
    return Result({"level": level, "changed_queues": changed}, f"level {level}")


def _end_old_retention(client: Client, *, keep: bool, yes: bool) -> list[str]:
    """List the queues that have the old default retention. Unless the user declines, change them and return them."""
    if not (queues := old_retention.find_queues(client)):
        return []
    print_stderr("These queues drop messages after 14 days, only because that was the default:")
    for queue in queues:
        print_stderr(f"  {printable(queue)}")
    if keep or is_declined("Keep their messages until they are acked?", yes=yes):
        print_stderr("They keep that retention. To change one: trimaran queues set QUEUE retention=0")
        return []
    changed = old_retention.remove_lifetimes(client, queues)
    print_stderr(f"Messages now stay until they are acked in {counted(len(changed), 'queue')}.")
    return changed


def _read_upgrade(client: Client) -> _Upgrade:
    """Read the cluster's level, and each node's release and highest level."""
    cluster = client.request("GET", "/v1/cluster", returns=Status)
    nodes = [_Release(name=n["name"], release=n["release"], level_max=n["level_max"]) for n in cluster["nodes"]]
    if not nodes:
        raise Unavailable(f"{cluster['node']} is still starting: try again in a moment")
    level = cluster["level"]
    possible = min(node["level_max"] or level for node in nodes)
    return {"level": level, "possible_level": possible, "nodes": nodes}


def _obstacle(found: _Upgrade) -> str | None:
    """Return what prevents an upgrade from going on or finishing, with the remedy, or None."""
    nodes = found["nodes"]
    outdated = [node["name"] for node in nodes if (node["level_max"] or LEVEL_SERVED) < LEVEL_SERVED]
    if outdated and found["level"] < LEVEL_SERVED:
        return (
            f"The release on {', '.join(outdated)} is too old for a rolling upgrade to {__version__}. Stop all nodes, "
            f"copy their data to keep a way back, and start them on {__version__}. To avoid an outage, upgrade every "
            f"node to {LAST_RELEASE} first"
        )
    highest = max(node["level_max"] or 0 for node in nodes)
    if highest <= found["level"]:
        return None
    if unreachable := [node["name"] for node in nodes if node["level_max"] is None]:
        return f"Start {', '.join(unreachable)}, or remove a node that is gone for good: all members must be reachable"
    if found["possible_level"] > found["level"]:
        return None
    older = [node["name"] for node in nodes if node["level_max"] != highest]
    return f"Upgrade {', '.join(older)} next, one at a time: trimaran cluster may-stop {older[0]} --wait 10m"
