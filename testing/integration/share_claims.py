"""Calls the CSI driver as Kubernetes does for a ReadWriteMany claim. The node services run in guests."""

import subprocess

import grpc
from conftest import listens, wait_until
from csi_sidecars import decode, encode

# A mount for many writers on many nodes.
MANY_WRITERS = [(2, [(1, "ext4"), (2, "discard")]), (3, [(1, 5)])]


def call(target, method, message):
    with grpc.insecure_channel(target, [("grpc.default_authority", "localhost")]) as channel:
        return list(decode(channel.unary_unary(f"/csi.v1.{method}")(encode(message), timeout=120)))


class Controller:
    def __init__(self, site):
        socket = site.directory / "csi"
        with open(site.directory / "n1/controller.log", "a") as log:
            command = [site.program, "csi", "--services", "controller", "--endpoint", socket]
            process = subprocess.Popen(command, env=site.environment, stderr=log)
        site.cleanup.callback(process.wait)
        site.cleanup.callback(process.terminate)
        wait_until(socket.exists)
        self.target = f"unix:{socket}"

    def call(self, method, *message):
        return call(self.target, f"Controller/{method}", message)

    def create(self, name, size, source=None):
        source = [(6, [source])] if source else []
        created = self.call("CreateVolume", (1, name), (2, [(1, size)]), (3, MANY_WRITERS), *source)
        return dict(decode(dict(created)[1]))[2].decode()


class Node:
    """Shows each claim at /pods/ID."""

    def __init__(self, controller, client):
        self.controller = controller
        self.client = client
        self.start()
        client.shell("$CSI/bin/socat TCP-LISTEN:9000,fork,reuseaddr UNIX:/tmp/csi &")
        wait_until(lambda: listens(client.address, 9000))
        self.id = dict(self.call("NodeGetInfo"))[1].decode()

    def start(self):
        serve = f"weft csi --services node --node-address {self.client.address} --endpoint /tmp/csi"
        self.client.shell(f"rm -f /tmp/csi; {serve} 2>> /tmp/csi.log & driver=$!; wait_for test -S /tmp/csi")

    def restart(self):
        self.client.shell("kill -9 $driver")
        self.start()

    def call(self, method, *message):
        return call(f"{self.client.address}:9000", f"Node/{method}", message)

    def mount(self, claim):
        published = self.controller.call("ControllerPublishVolume", (1, claim), (2, self.id), (3, MANY_WRITERS))
        context = [(2, [(key, value.decode()) for key, value in decode(entry)]) for _, entry in published]
        self.call("NodeStageVolume", (1, claim), *context, (3, f"/staging/{claim}"), (4, MANY_WRITERS))
        self.publish(claim, f"/pods/{claim}")

    def publish(self, claim, path):
        self.call("NodePublishVolume", (1, claim), (3, f"/staging/{claim}"), (4, path), (5, MANY_WRITERS))

    def unmount(self, claim):
        self.call("NodeUnpublishVolume", (1, claim), (2, f"/pods/{claim}"))
        self.call("NodeUnstageVolume", (1, claim), (2, f"/staging/{claim}"))
        self.controller.call("ControllerUnpublishVolume", (1, claim), (2, self.id))
