"""The primary's or the relay's handling of requests to add, remove or reinitialize a node."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from holdfast.agent.dcs_cache import DcsCache
from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import NODE_NAME, NodeOperation
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import (
    ConfigurationError,
    DcsUnavailableError,
    PostgresError,
    RefusalCode,
    RefusedError,
    StoredStateError,
)
from holdfast.dcs.interface import Dcs
from holdfast.ha.membership import (
    RETRY_MESSAGE,
    check_replication_capacity,
    plan_node_change,
    remove_from_policy,
)
from holdfast.ha.observation import Observation


async def delete_node_records(dcs: Dcs, keys: DcsKeys, node: str, state_revision: int) -> bool:
    """Delete the policy entry and the address of a node that the cluster state of ``state_revision`` does not list.

    Return False if that state or the policy has changed. Raises DcsUnavailableError and StoredStateError.
    """
    entry = await dcs.get(keys.policy)  # first, so that the entry of a node that is added again fails the swap
    if not await _is_current(dcs, keys, state_revision):
        return False
    await dcs.delete(keys.address(node))
    if entry is None or node not in (policy := Policy.from_json(entry.value)).nodes:
        return True
    value = remove_from_policy(policy, node).to_json()
    return await dcs.compare_and_swap(keys.policy, value, entry.revision) is not None


async def _is_current(dcs: Dcs, keys: DcsKeys, state_revision: int) -> bool:
    entry = await dcs.get(keys.cluster_state)
    return entry is not None and entry.revision == state_revision


async def request_node_change(
    body: dict[str, Any],
    o: Observation | None,
    dcs: Dcs,
    dcs_cache: DcsCache,
    keys: DcsKeys,
    record_event: Callable[..., None],
    count_free_replication: Callable[[], Awaitable[Mapping[str, int]]],
) -> tuple[bool, str]:
    """Check a request and record it in the cluster state; the HA loops carry it out.

    The message is a summary followed by one line for each step. Raises `RefusedError`, and `ConfigurationError` for
    a malformed ``body``.
    """
    operation, node, dry_run, if_exists = _parse_request(body)
    state = o.cluster_state if o is not None and o.state_problem is None else None
    if o is None or state is None or o.member is None or not (state.leader == o.member or state.relay == o.node):
        raise RefusedError(RETRY_MESSAGE, RefusalCode.TRY_AGAIN)
    if state.upstream_node is None:
        return False, str(state.no_primary_reason)
    is_pending = state.node_change is not None and state.node_change.node == node
    if operation is NodeOperation.REMOVE and not (node in state.voters or is_pending or if_exists):
        return False, f'{node} is not a member: name one of {", ".join(state.voters)}, or add "if_exists": true'
    record = dcs_cache.nodes.get(node)
    try:
        plan = plan_node_change(o, state, operation, node, is_witness=record is not None and not record.postgres_port)
        change = plan.change
        is_new = plan.change != state.node_change
        if is_new and change is not None and change.operation is NodeOperation.ADD and not change.is_witness:
            check_replication_capacity(o.node, await count_free_replication())
        if is_new and not dry_run:
            new_state = state.with_node_change(change)
            if plan.relay is not None and state.region is not None:
                new_state = new_state.with_relay(plan.relay, state.committed.epoch, state.region)
            revision = await dcs.compare_and_swap(keys.cluster_state, new_state.to_json(), o.cluster_state_revision)
            if revision is None:
                raise RefusedError(RETRY_MESSAGE, RefusalCode.TRY_AGAIN)
            record_event(operation=operation.value, node=node)
            dcs_cache.update_cluster_state(new_state, revision)
        elif not dry_run and operation is NodeOperation.REMOVE and node not in state.voters:
            if not await delete_node_records(dcs, keys, node, o.cluster_state_revision):
                raise RefusedError(RETRY_MESSAGE, RefusalCode.TRY_AGAIN)
        elif not dry_run and not await _is_current(dcs, keys, o.cluster_state_revision):
            # "Nothing to do" must not rest on an outdated cache.
            raise RefusedError(RETRY_MESSAGE, RefusalCode.TRY_AGAIN)
    except (DcsUnavailableError, PostgresError, StoredStateError) as error:
        return False, str(error)
    return True, "\n".join((plan.summary, *plan.steps))


def _parse_request(body: dict[str, Any]) -> tuple[NodeOperation, str, bool, bool]:
    operation = body.get("operation")
    node = body.get("node")
    dry_run = body.get("dry_run", False)
    if_exists = body.get("if_exists", False)
    is_known = operation in list(NodeOperation) and set(body) <= {"operation", "node", "dry_run", "if_exists"}
    if not (is_known and isinstance(node, str) and isinstance(dry_run, bool) and isinstance(if_exists, bool)):
        raise ConfigurationError(
            'the body must be JSON such as {"operation": "add", "node": "n4"}, optionally with "dry_run": true or '
            f'"if_exists": true; the operations are {", ".join(NodeOperation)}'
        )
    if not NODE_NAME.match(node):
        raise ConfigurationError(f"{node!r} is not a valid node name: use the node.name or witness.name of its file")
    return NodeOperation(str(operation)), node, dry_run, if_exists
