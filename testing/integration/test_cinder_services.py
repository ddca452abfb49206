"""The Cinder driver behind Cinder's API, scheduler and volume service, against a secure cluster."""

import socket
from concurrent.futures import ThreadPoolExecutor

import conftest
import pytest
import requests
from cinder_cloud import Cloud
from conftest import wait_until
from weft_cinder.client import path

HOST = "nqn.2026-01.test:compute1"
OTHER_HOST = "nqn.2026-01.test:compute2"

# Cinder takes long to start, so the tests share it.
shared_cluster = pytest.fixture(scope="module", name="shared_cluster")(conftest.cluster.__wrapped__)


@pytest.fixture(scope="module")
def shared_cloud(shared_cluster):
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "run these tests with .ci/full"
    shared_cluster.form()
    cloud = Cloud(shared_cluster)
    try:
        cloud.start()
        yield cloud
    finally:
        cloud.kill()


@pytest.fixture
def cloud(shared_cloud):
    """Remove each test's volumes from Weft, which has room for few. Pytest shows the log if the test has failed."""
    cloud = shared_cloud
    start = len(cloud.log())
    yield cloud
    print(cloud.log()[start:])
    for volume in list(cloud.weft.items("/volumes")):
        cloud.weft.find("DELETE", path("volumes", volume["name"]), {"force": "true"})


def wait_for_checks(cloud, volume):
    """Wait until a check of a deferred revocation has started and ended."""
    count = len(cloud.events("check", volume=volume))
    wait_until(lambda: len(cloud.events("check", volume=volume)) >= count + 2)


def test_a_host_keeps_its_access_until_its_last_instance_detaches(cloud):
    volume = cloud.create(cloud.volume_type(multiattach=True))
    first, second, elsewhere = (cloud.attach(volume, host) for host in (HOST, HOST, OTHER_HOST))
    cloud.detach(first)
    wait_for_checks(cloud, volume)
    assert cloud.hosts(volume) == [HOST, OTHER_HOST]
    # An instance that is shelved has an attachment without a host.
    cloud.reserve(volume)
    cloud.detach(elsewhere)
    assert cloud.hosts(volume) == [HOST]
    cloud.detach(second)
    wait_until(lambda: cloud.hosts(volume) == [])


def test_a_host_loses_its_access_when_two_instances_detach_at_once(cloud):
    volume = cloud.create(cloud.volume_type(multiattach=True))
    attachments = [cloud.attach(volume, HOST) for _ in range(2)]
    with ThreadPoolExecutor() as pool, cloud.paused("terminate_connection"):
        detaches = pool.map(cloud.detach, attachments)
        wait_until(lambda: len(cloud.events("terminate_connection", volume=volume)) == 2)
    list(detaches)
    wait_until(lambda: cloud.hosts(volume) == [])
    wait_until(lambda: not cloud.sql("select key from volume_admin_metadata where volume_id=? and not deleted", volume))
    assert cloud.delete(volume) == "gone"


def test_a_repeated_detach_leaves_the_other_instance_its_access(cloud):
    volume = cloud.create(cloud.volume_type(multiattach=True))
    first = cloud.attach(volume, HOST)
    cloud.attach(volume, HOST)
    with ThreadPoolExecutor() as pool, cloud.paused("terminate_connection"):
        detaches = pool.map(cloud.detach, [first, first])
        wait_until(lambda: len(cloud.events("terminate_connection", volume=volume)) == 2)
    list(detaches)
    # A repetition that reaches the driver only after the attachment has gone.
    connector = {"nqn": HOST, "host": "compute1", "mountpoint": "/dev/vdb"}
    cloud.act(volume, "os-terminate_connection", connector=connector)
    assert cloud.hosts(volume) == [HOST]
    wait_for_checks(cloud, volume)
    assert cloud.hosts(volume) == [HOST]


def test_a_detach_leaves_an_instance_that_is_attaching_its_access(cloud):
    volume = cloud.create(cloud.volume_type(multiattach=True))
    first = cloud.attach(volume, HOST)
    second = cloud.reserve(volume)
    with ThreadPoolExecutor() as pool, cloud.paused("initialize_connection"):
        attach = pool.submit(cloud.connect, second, HOST)
        wait_until(lambda: cloud.events("initialize_connection", volume=volume))
        cloud.detach(first)
        assert cloud.hosts(volume) == [HOST]
        wait_for_checks(cloud, volume)
    attach.result()
    wait_for_checks(cloud, volume)
    assert cloud.hosts(volume) == [HOST]
    cloud.detach(second)
    wait_until(lambda: cloud.hosts(volume) == [])


def test_a_connection_without_an_attachment_leaves_an_instance_its_access(cloud):
    volume = cloud.create()
    cloud.attach(volume, HOST)
    for action in ("os-initialize_connection", "os-terminate_connection"):
        cloud.act(volume, action, connector={"nqn": HOST})
    assert cloud.hosts(volume) == [HOST]
    refused = cloud.request(
        "POST", f"/volumes/{volume}/action", {"os-terminate_connection": {"connector": {"nqn": ".."}}}
    )
    assert not refused.ok and "nqn, which begins with 'nqn.': '..'" in cloud.log()
    cloud.act(volume, "os-force_detach", connector={"nqn": HOST})
    wait_until(lambda: cloud.hosts(volume) == [])


def test_a_deferred_revocation_survives_a_restart(cloud):
    volume = cloud.create(cloud.volume_type(multiattach=True))
    attachments = [cloud.attach(volume, HOST) for _ in range(2)]
    with ThreadPoolExecutor() as pool, cloud.paused("terminate_connection"):
        detaches = pool.map(cloud.detach, attachments)
        wait_until(lambda: len(cloud.events("terminate_connection", volume=volume)) == 2)
        cloud.kill()
    with pytest.raises(requests.ConnectionError):
        list(detaches)
    # As an API service in a process of its own would have done.
    cloud.sql("update volume_attachment set deleted=1, attach_status='detached' where volume_id=?", volume)
    assert cloud.weft.call("GET", path("volumes", f"volume-{volume}"))["allowed_hosts"] == [HOST]
    cloud.start()
    wait_until(lambda: cloud.hosts(volume) == [])
