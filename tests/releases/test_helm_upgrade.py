"""A cluster that an outdated release's chart has installed is upgraded by a stop of all pods."""

import asyncio
from unittest.mock import patch

import pytest

from tests.deploy import pods
from tests.deploy.kubernetes.control_plane import ControlPlane
from tests.deploy.kubernetes.kubelet import Kubelet
from tests.deploy.kubernetes.test_manual import Operator, documented, install
from tests.deploy.machines import START_S, Machines, run_sandboxed
from tests.deploy.test_networks import SERVICE, receive
from tests.programs import need
from tests.releases.checkout import OUTDATED, RELEASES, REPOSITORY, TESTS_EVERY_RELEASE, checkout, unpack
from tests.waiting import eventually
from trimaran.storage.levels import LEVEL_MAX, LEVEL_SERVED

pytestmark = [pytest.mark.processes, pytest.mark.extended]
OLD, OLD_IMAGE = OUTDATED[-1], "trimaran:outdated"


@pytest.mark.skipif(not TESTS_EVERY_RELEASE, reason="only `make test-upgrades` runs it")
@pytest.mark.timeout(960)
def test_helm_upgrade_from_an_outdated_release_stalls_harmlessly_and_works_with_a_stop_of_all_pods(tmp_path):
    for program in ("helm", "kubectl", "etcd", "kube-apiserver", "kube-controller-manager"):
        need(program)
    checkout(OLD)
    run_sandboxed(scenario, tmp_path, timeout_s=900)


def with_image(container: dict, pod: str, usual=pods.variables) -> dict[str, str]:
    """Return a container's environment, which selects the code of its image."""
    return usual(container, pod) | (checkout(OLD).environment if container["image"] == OLD_IMAGE else {})


async def scenario(machines: Machines) -> None:
    api = ControlPlane(machines)
    await api.start()
    operator = Operator(machines, api, Kubelet(machines, api))
    chart, new_values = operator.home / "deploy", dict(operator.values)
    upgrade, *stop_all, finish = documented("Upgrade from an older release")[0].strip().splitlines()

    async def level() -> int:
        return (await machines.call("GET", f"{operator.url(0)}/v1/cluster", **SERVICE))[1]["level"]

    async def is_stalled() -> bool:
        status, health = await machines.call("GET", f"{operator.url(2)}/readyz?for=startup&verbose=1", **SERVICE)
        return status == 503 and "stop all nodes" in str(health)

    with patch.object(pods, "variables", with_image):
        async with api.session, asyncio.TaskGroup() as tasks:
            kubelet = tasks.create_task(operator.kubelet.run())
            unpack(RELEASES[OLD], ("deploy",), machines.directory / OLD)
            chart.unlink()
            chart.symlink_to(machines.directory / OLD / "deploy")
            operator.values |= {"image": OLD_IMAGE, "config": {}}
            await install(operator)
            chart.unlink()
            chart.symlink_to(REPOSITORY / "deploy")
            operator.values = new_values

            await operator.run(upgrade)
            await eventually(is_stalled, "the rolling update stalls at the first pod", START_S)
            await operator.run("helm rollback trimaran -n queues\nkubectl -n queues delete pod trimaran-2")
            await operator.run(stop_all[-1])
            await operator.check_health("the rollback")
            assert await level() == RELEASES[OLD].level

            await operator.run("\n".join([upgrade, *stop_all]))
            await operator.check_health("the stop of all pods")
            assert await level() == LEVEL_SERVED
            assert await operator.run(f"{finish} --yes") == f"level {LEVEL_MAX}\n"
            assert await receive(machines, operator.url(0), **SERVICE) == operator.sent
            kubelet.cancel()
