"""Shares with the kernel's NFS client. docs/design/shares.md says which fault each test stands for."""

import contextlib
import os
import signal
import socket
import time

import pytest
from conftest import listens, run, wait_until
from csi_sidecars import decode
from share_claims import Controller, Node
from share_site import NETWORK, Site

ADDRESS = f"{NETWORK}.50"


@pytest.fixture(scope="module", autouse=True)
def only_loopback():
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "run these tests with .ci/full"


@pytest.fixture(scope="module")
def site(only_loopback, tmp_path_factory):
    with contextlib.ExitStack() as cleanup:
        site = Site(tmp_path_factory.mktemp("site"), cleanup)
        yield site
        assert "panicked at" not in site.logs()


@pytest.fixture(scope="module")
def clients(site):
    return [site.client(1), site.client(2)]


@pytest.fixture
def share(site, clients, request):
    """A share that both clients have mounted at /mnt, with root's rights."""
    name = request.node.name[5:40]
    site.settle()
    created = site.weft(
        "share", "create", name, "--size=1GiB", f"--address={ADDRESS}/24", f"--allow={NETWORK}.96/28", "--trust-root"
    )
    assert created["state"] == "serving"
    clients[0].shell(f"mount_share {ADDRESS} /mnt")
    # As the command has printed it, so the version is negotiated.
    line = created["mount"].replace(f"/mnt/{name}", "/mnt").replace("mount -t", "$NFS/bin/mount -t")
    clients[1].shell(line)
    yield name
    for client in clients:
        client.shell("umount /mnt")
    site.weft("share", "delete", name, "--force")


def standby_of(site, share):
    return site.servers[wait_until(lambda: site.weft("share", "show", share)["standbys"])[0]]


def succeeded_by(site, share, former):
    wait_until(lambda: site.server_of(share) is not former)


def move(site, share):
    site.weft("share", "move", share, "--to", standby_of(site, share).name)


def crash_ganesha(site, share):
    site.server_of(share).shell("kill -9 $(cat /run/weft-share/*/*/ganesha.pid)")


def kill_service(site, share):
    server = site.server_of(share)
    server.stop(server.service, signal.SIGKILL)
    server.start_service()


def restart_service(site, share):
    server = site.server_of(share)
    assert server.stop(server.service) == 0
    succeeded_by(site, share, server)
    server.start_service()


def restart_agent(site, share):
    server = site.server_of(share)
    assert server.stop(server.agent) == 0
    succeeded_by(site, share, server)
    server.start_agent()


def cut_power(site, share):
    server = site.server_of(share)
    server.cut_power()
    succeeded_by(site, share, server)
    server.boot()


def cut_off_and_return(site, share):
    """The former server still has writes in its queues when the share comes back to it."""
    server = site.server_of(share)
    server.cut_off()
    succeeded_by(site, share, server)
    assert ADDRESS not in server.shell("ip address")
    time.sleep(12)
    server.reconnect()
    wait_until(lambda: server.name in site.weft("share", "show", share)["standbys"])
    site.weft("share", "move", share, "--to", server.name)


FAULTS = [move, crash_ganesha, kill_service, restart_service, restart_agent, cut_power, cut_off_and_return]


def suffer(site, clients, share, fault, directory, work):
    """The first client holds a lock, and both have `work` going on."""
    first, second = clients
    site.settle()
    first.shell("goes_on open new; longest_pause open; longest_pause new")
    fault(site, share)
    for client in clients:
        client.shell(f"goes_on {work} && goes_on append")
    second.shell(f"flock -n -E 7 {directory}/held true; [ $? = 7 ]")
    pauses = first.shell("goes_on open new && longest_pause open && longest_pause new").split()
    print(f"{fault.__name__}: an open file paused for {pauses[0]} s, and new files for {pauses[1]} s")


def check_appends(clients, directory):
    appended = sum(int(client.shell("stop_work && exec 7>&- && passes append")) for client in clients)
    lines = clients[1].shell(f"cat {directory}/log").splitlines()
    assert [int(line.split()[0]) for line in lines] == list(range(appended))
    assert {line.split()[1] for line in lines} == {"client1", "client2"}
    # Linux also logs a lock as lost if a program was only waiting for it. A real loss fails the holder's next write.
    for client in clients:
        client.shell("! dmesg | grep -iE 'stale|i/o error'")


def megabytes(client, directory):
    return int(client.shell(f"df -m {directory} | awk 'END {{ print $(NF - 4) }}'"))


def test_clients_keep_their_data_and_locks_through_every_fault(site, clients, share):
    clients[0].shell("exec 7> /mnt/held && flock 7; repeat open write_open; repeat new open_new /mnt/new")
    for number, client in enumerate(clients):
        client.shell(f"repeat append append /mnt/log; repeat fio verify /mnt/fio{number}; goes_on append fio")
    for fault in FAULTS:
        suffer(site, clients, share, fault, "/mnt", "append fio")
    check_appends(clients, "/mnt")


@pytest.mark.parametrize(
    "change, check",
    [
        ("mv /mnt/a /mnt/b", "[ -e /mnt/b -a ! -e /mnt/a ]"),
        ("chmod 604 /mnt/a", "[ $(stat -c %a /mnt/a) = 604 ]"),
        ("chown 7:8 /mnt/a", "[ $(stat -c %u:%g /mnt/a) = 7:8 ]"),
        ("truncate -s 2 /mnt/a", "[ $(stat -c %s /mnt/a) = 2 ]"),
    ],
    ids=["rename", "mode", "owner", "size"],
)
def test_the_last_change_survives_a_power_failure(site, clients, share, change, check):
    """Each change is the last, since a later one would write the earlier ones to the log."""
    server = site.server_of(share)
    clients[0].shell(f"echo text > /mnt/a && sync /mnt/a && {change}")
    server.cut_power()
    started = time.monotonic()
    clients[1].shell(f"{check} && : > /mnt/c")
    print(f"an idle client opened a file after {time.monotonic() - started:.1f} s")
    server.boot()


def test_only_allowed_machines_get_in(site, clients, share):
    first, second = clients
    for server in site.servers.values():
        site.weft("share", "move", share, "--to", server.name)
        listeners = [line.split()[4] for line in server.shell("ss -Hlntup").splitlines() if '"weft"' not in line]
        assert listeners == [f"[::ffff:{ADDRESS}]:2049"]
    assert "permi" in first.shell(f"umount /mnt && sleep 2 && ! mount_share {ADDRESS} /mnt ,noresvport").lower()
    first.shell(f"mount_share {ADDRESS} /mnt")
    with pytest.raises(TimeoutError):
        socket.create_connection((ADDRESS, 2049), timeout=2)

    site.weft("share", "allow", share, first.address)
    assert first.shell("touch /mnt/squashed && stat -c %u /mnt/squashed") == "65534"
    assert first.shell("as_user 'touch /mnt/own' && stat -c %u /mnt/own") == "1000"
    site.weft("share", "allow", share, first.address, "--read-only")
    assert "Read-only" in first.shell("! touch /mnt/refused")
    assert "gain rights" in site.command("share", "deny", share, first.address, check=False).stderr

    # A denied client loses its lock, although it goes on renewing it.
    second.shell("exec 7> /mnt/held && flock 7")
    site.weft("share", "allow", share, first.address, "--trust-root")
    site.weft("share", "deny", share, f"{NETWORK}.96/28")
    first.shell("flock -w 60 /mnt/held true")
    second.shell("(cat /mnt/own; touch /tmp/read) & sleep 3; [ ! -e /tmp/read ]")
    site.weft("share", "allow", share, second.address, "--trust-root")
    second.shell("wait_for test -e /tmp/read; exec 7>&-")


def test_a_share_grows_and_its_clone_is_a_share_of_its_own(site, clients, share):
    first, second = clients
    first.shell("echo before > /mnt/file && sync /mnt/file")
    site.weft("share", "resize", share, "--size=2GiB")
    assert megabytes(second, "/mnt") > 1900
    site.weft("snapshot", "create", share, "monday")
    first.shell("echo after > /mnt/file && sync /mnt/file")
    site.weft("volume", "clone", f"{share}@monday", "copy")
    assert site.weft("share", "show", "copy")["clients"] == []
    site.weft("share", "set", "copy", "--address", f"{NETWORK}.51")
    site.weft("share", "allow", "copy", first.address, "--trust-root")
    # The two file systems have one UUID.
    site.weft("share", "move", "copy", "--to", site.server_of(share).name)
    assert first.shell(f"mount_share {NETWORK}.51 /copy && cat /copy/file /mnt/file").split() == ["before", "after"]
    move(site, "copy")
    assert first.shell("echo more >> /copy/file && cat /copy/file /mnt/file").split() == ["before", "more", "after"]
    assert "in use by" in site.command("share", "delete", "copy", check=False).stderr
    assert site.weft("share", "show", share)["guarantee"] and site.weft("share", "show", "copy")["guarantee"]

    # The mount of a share does not slip into another copy at the same address.
    site.weft("share", "stop", "copy", "--force")
    site.weft("volume", "clone", f"{share}@monday", "impostor")
    site.weft("share", "set", "impostor", "--address", f"{NETWORK}.51")
    site.weft("share", "allow", "impostor", first.address, "--trust-root")
    assert "Stale" in first.shell("! touch /copy/astray")
    first.shell("umount /copy")
    site.weft("share", "delete", "impostor", "--force")
    site.weft("share", "delete", "copy", "--force")
    refused = site.command("volume", "attach", share, "--host", "nqn.2026-01.test:host", check=False)
    assert refused.returncode != 0 and "share" in refused.stderr
    assert "only host" in site.command("volume", "detach", share, "--host", "nqn.2026-01.test:host", check=False).stderr
    again = ["share", "create", share, "--size=2GiB", f"--address={ADDRESS}", "--allow=10.0.0.0/8"]
    assert "other clients" in site.command(*again, check=False).stderr


def test_a_full_share_fails_over(site, clients, share):
    first, second = clients
    first.shell("exec 7> /mnt/held && flock 7")
    server = site.server_of(share)
    wait_until(lambda: server.shell("find /run/weft-share/*/*/mount/state -name reserve -size +1M"))
    fill = "for size in 64M 1M 4K; do while fallocate -l $size $((n += 1)); do :; done; done"
    server.shell(f"cd /run/weft-share/*/*/mount/data && {fill}")
    assert "No space" in first.shell("! dd if=/dev/zero of=/mnt/held bs=1M count=1 conv=fsync")
    assert "resize" in str(wait_until(lambda: site.findings().get("share_nearly_full")))
    for _ in range(2):
        move(site, share)
        second.shell("flock -n -E 7 /mnt/held true; [ $? = 7 ]")
    site.weft("share", "resize", share, "--size=2GiB")
    first.shell("exec 7>&- && echo room > /mnt/again")
    wait_until(lambda: "share_nearly_full" not in site.findings())


def test_the_only_server_of_a_share_may_not_stop(site, share):
    server = site.server_of(share)
    others = [other for other in site.servers.values() if other is not server]
    for other in others:
        other.stop(other.service)
    wait_until(lambda: "share_without_standby" in site.findings())
    assert "would have no server" in site.command("node", "ok-to-stop", server.name, check=False).stdout
    assert "serves share" in site.command("node", "remove", server.name, check=False).stderr
    for other in others:
        other.start_service()
    wait_until(lambda: site.command("node", "ok-to-stop", server.name, check=False).returncode == 0)


def test_a_share_that_returns_leaves_its_address_to_another_machine(site, clients, share):
    """That machine may be a promoted replica, whose clients must not get the old contents."""
    assert "in use by" in site.command("share", "stop", share, check=False).stderr
    for server in site.servers.values():
        server.cut_power()
    run("ip", "address", "add", f"{ADDRESS}/24", "dev", "br0")
    for server in site.servers.values():
        server.boot()
    wait_until(lambda: "another machine has" in site.command("share", "show", share, check=False).stdout)
    assert not any(ADDRESS in server.shell("ip address") for server in site.servers.values())
    run("ip", "address", "delete", f"{ADDRESS}/24", "dev", "br0")
    clients[0].shell("touch /mnt/back")


def test_a_hung_server_is_replaced(site, clients, share):
    server = site.server_of(share)
    server.shell("kill -STOP $(cat /run/weft-share/*/*/ganesha.pid)")
    wait_until(lambda: "does not reply" in str(site.findings().get("share_unavailable")), pause=0.5)
    succeeded_by(site, share, server)
    clients[0].shell("touch /mnt/back")


def test_a_thin_share_stays_in_a_full_pool_until_a_client_makes_room(site, clients):
    site.settle()
    site.weft("pool", "create", "small", "--ec=2+1")
    site.weft("pool", "set", "small", "--quota=100MiB")
    options = ["--size=1GiB", "--pool=small", "--guarantee=false", f"--address={ADDRESS}", f"--allow={NETWORK}.96/28"]
    site.weft("share", "create", "thin", *options)
    server = site.server_of("thin")
    clients[0].shell(f"mount_share {ADDRESS} /mnt")
    server.shell("cd /run/weft-share/*/*/mount/data && ! dd if=/dev/urandom of=large bs=1M count=900 oflag=direct")
    wait_until(lambda: "pool is full" in site.command("node", "ok-to-stop", server.name, check=False).stdout)
    arguments = ["share", "move", "thin", "--to", standby_of(site, "thin").name]
    assert "pool is full" in site.command(*arguments, check=False).stderr
    clients[0].shell("rm -f /mnt/large")
    wait_until(lambda: site.command(*arguments, check=False).returncode == 0, pause=1)
    clients[0].shell("touch /mnt/again && umount /mnt")
    site.weft("share", "delete", "thin")
    wait_until(lambda: site.command("pool", "delete", "small", check=False).returncode == 0, pause=1)


def test_health_says_why_a_share_is_not_served(site):
    site.settle()
    for address, reason in ((f"{NETWORK}.254", "another machine has"), ("198.51.100.7", "network")):
        created = site.command(
            "share", "create", "astray", "--size=1GiB", "--address", address, "--allow", address, check=False
        )
        assert created.returncode != 0 and reason in created.stderr
        wait_until(lambda reason=reason: reason in str(site.findings().get("share_unavailable")))
        assert "may be waiting" in site.command("share", "delete", "astray", check=False).stderr
        site.weft("share", "delete", "astray", "--force")


def test_a_claim_follows_its_share_and_is_cloned_and_expanded(site, clients):
    site.settle()
    controller = Controller(site)
    nodes = [Node(controller, client) for client in clients]
    first, second = clients
    claim = controller.create("pvc-shared", 1 << 30)
    pod = f"/pods/{claim}"
    for node in nodes:
        node.mount(claim)
        node.client.shell(f"as_user 'echo $(hostname) >> {pod}/names'")
    assert first.shell(f"cat {pod}/names").split() == ["client1", "client2"]
    server, port = site.server_of(claim), site.weft("share", "show", claim)["port"]
    assert site.weft("share", "show", claim)["guarantee"]
    assert "claim" in site.command("share", "deny", claim, first.address, check=False).stderr
    first.shell(f"! as_user 'nc -w 2 {server.address} {port} < /dev/null'")

    nodes[0].restart()
    first.shell(f"exec 7> {pod}/held && flock 7; repeat open write_open; repeat new open_new {pod}/new")
    for client in clients:
        client.shell(f"repeat append append {pod}/log")
    for fault in move, cut_power:
        suffer(site, clients, claim, fault, pod, "append")
    check_appends(clients, pod)

    # While the share has no server, one pod leaves and another has a write waiting.
    nodes[0].publish(claim, "/pods/other")
    # Only the writer has the file open, since each close would wait for the write.
    write = "touch /tmp/opened; wait_for test -e /tmp/go; echo kept | dd conv=fsync status=none; echo $? > /tmp/status"
    first.shell(f"({write}) > {pod}/waiting & wait_for test -e /tmp/opened")
    site.weft("share", "stop", claim, "--force")
    assert "claim" in site.command("share", "set", claim, "--address", ADDRESS, check=False).stderr
    first.shell("touch /tmp/go; sleep 12")
    nodes[0].call("NodeUnpublishVolume", (1, claim), (2, "/pods/other"))
    site.weft("share", "start", claim)
    assert first.shell("wait_for test -s /tmp/status; cat /tmp/status") == "0"
    assert second.shell(f"cat {pod}/waiting") == "kept"

    controller.call("ControllerExpandVolume", (1, claim), (2, [(1, 2 << 30)]))
    wait_until(lambda: megabytes(second, pod) > 1900)
    snapshot = dict(decode(dict(controller.call("CreateSnapshot", (1, claim), (2, "snapshot-1")))[1]))[2].decode()
    for name, source in ("pvc-restored", (1, [(1, snapshot)])), ("pvc-cloned", (2, [(1, claim)])):
        copy = controller.create(name, 3 << 30, source)
        nodes[1].mount(copy)
        assert second.shell(f"cat /pods/{copy}/names").split() == ["client1", "client2"]
        wait_until(lambda copy=copy: megabytes(second, f"/pods/{copy}") > 2900)
        nodes[1].unmount(copy)
        controller.call("DeleteVolume", (1, copy))
    controller.call("DeleteSnapshot", (1, snapshot))

    # Kubernetes detaches a node that seems lost. Its mounts must not hang afterwards.
    nodes[1].unmount(claim)
    controller.call("ControllerUnpublishVolume", (1, claim), (2, nodes[0].id))
    nodes[0].unmount(claim)
    assert site.weft("share", "show", claim)["state"] == "idle"
    controller.call("DeleteVolume", (1, claim))
    first.shell("! grep nfs4 /proc/mounts")


def test_a_public_suite_finds_nothing(clients, share):
    """The stressors of links are left out, since they take minutes to clean up in an emulator."""
    names = "access chmod chown dentry dir dirdeep fcntl filename flock fsize fstat getdent hdd lockf"
    for name in f"{names} lockofd rename seek utime".split():
        clients[0].shell(f"stress-ng --{name} 1 --timeout 3 --verify --temp-path /mnt")


def test_a_server_that_mounts_its_own_share_survives_memory_pressure(site, clients, share):
    """The guest is a node: its client, NFS-Ganesha, XFS, the NVMe host and the agent all need the same memory."""
    guest = clients[0]
    # An agent that is starved misses its heartbeats.
    os.setpriority(os.PRIO_PGRP, guest.process.pid, -5)
    guest.write("/secret", (site.directory / "n1/bootstrap-secret").read_text())
    setup = f"weft setup --no-start --name own --address {guest.address} --bootstrap-secret-file /secret"
    guest.shell(f'chmod 600 /secret && {setup} --settings \'{{"engine": {{"cache_mib": 16}}}}\'')
    guest.shell("weft agent --config /etc/weft/agent.toml 2> /tmp/agent.log &")
    wait_until(lambda: listens(guest.address, 7420))
    site.weft(
        "join", "--agent", f"{guest.address}:7420", "--bootstrap-secret-file", site.directory / "n1/bootstrap-secret"
    )
    guest.shell("weft share serve --attach kernel --ganesha $NFS/ganesha/ganesha.nfsd 2> /tmp/service.log &")
    wait_until(lambda: "own" in site.weft("share", "show", share)["standbys"])
    site.weft("share", "move", share, "--to", "own")
    guest.shell("leave_memory 100")
    print(guest.shell("dd if=/dev/zero of=/mnt/large bs=1M count=400 conv=fsync && rm /ballast/*"))
    assert site.weft("share", "show", share)["server"] == "own"
    assert int(guest.shell("awk '/^pg(scan|steal)_(kswapd|direct) / { sum += $2 } END { print sum }' /proc/vmstat")) > 0
    guest.shell("! dmesg | grep -iE 'out of memory|blocked for more'")
    assert clients[1].shell("stat -c %s /mnt/large") == str(400 << 20)
