"""An adapter on a server of its own, managed over the storage network and over a separate one."""

import contextlib
import json
import os
import subprocess

import pytest
from conftest import PROGRAM, listens, run, wait_until

STORAGE, MANAGEMENT = "10.0.0", "10.1.0"


def namespace(cleanup, name, host, networks):
    """Creates a machine with the address NETWORK.host on each of the networks, and returns its command prefix."""
    name = f"weft-{os.getpid()}-{name}"
    run("ip", "netns", "add", name)
    cleanup.callback(run, "ip", "netns", "delete", name)
    run("ip", "-n", name, "link", "set", "lo", "up")
    for network in networks:
        link = f"n{network}"
        outer = f"v{network}.{host}"
        run("ip", "link", "add", outer, "master", f"br{network}", "up", "type", "veth", "peer", link, "netns", name)
        cleanup.callback(run, "ip", "link", "delete", outer)
        run("ip", "-n", name, "address", "add", f"{network}.{host}/24", "dev", link)
        run("ip", "-n", name, "link", "set", link, "up")
    return ["ip", "netns", "exec", name]


@pytest.mark.parametrize("network", [STORAGE, MANAGEMENT])
def test_an_administrator_needs_only_the_management_network(network, tmp_path):
    environment = os.environ | {"XDG_CONFIG_HOME": str(tmp_path), "WEFT_CLUSTER": f"{network}.1:7420"}
    with contextlib.ExitStack() as cleanup:

        def start(machine, *arguments):
            command = [*machine, PROGRAM, *arguments, "--exit-with-stdin"]
            cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, env=environment))

        for each in (STORAGE, MANAGEMENT):
            run("ip", "link", "add", f"br{each}", "up", "type", "bridge")
            cleanup.callback(run, "ip", "link", "delete", f"br{each}")
            run("ip", "address", "add", f"{each}.254/24", "dev", f"br{each}")
        server = namespace(cleanup, "server", 1, [STORAGE, MANAGEMENT])
        hypervisor = namespace(cleanup, "hypervisor", 2, [STORAGE, MANAGEMENT])
        desk = namespace(cleanup, "desk", 3, [network])

        def weft(*arguments):
            return json.loads(run(*desk, PROGRAM, "--json", *arguments, env=environment).stdout)

        config = f'name = "n1"\ndata_dir = "{tmp_path}/data"\ncontrol_listen = "{network}.1:7420"\n'
        config += f'nvme_listen = "{STORAGE}.1:4420"\ndiscovery_listen = "{STORAGE}.1:8009"\n'
        secret = tmp_path / "secret"
        secret.touch(0o600)
        secret.write_text("0123456789abcdef" * 2)
        config += f'[join]\nbootstrap_secret_file = "{secret}"\n'
        for drive in range(3):
            run("truncate", "--size=1G", tmp_path / f"drive{drive}")
            config += f'[[drive]]\npath = "{tmp_path}/drive{drive}"\n'
        (tmp_path / "agent.toml").write_text(config)
        start(server, "agent", "--config", tmp_path / "agent.toml")
        wait_until(lambda: listens(f"{network}.1", 7420))
        weft(
            "init", "--name", "prod", "--agent", f"{network}.1:7420", "--voters", "1", "--bootstrap-secret-file", secret
        )
        weft("volume", "create", "vm", "--size", "64MiB")
        weft("credential", "create", "hv1", "--role", "read-only", "--out", tmp_path / "hv1.pem")

        options = ["--name", "hv1", "--data-dir", tmp_path / "adapter", "--adapter-socket", tmp_path / "control"]
        options += ["--manage-listen", f"{network}.2:7421", "--socket-directory", tmp_path]
        start(hypervisor, "adapter", *options, "--credential", tmp_path / "hv1.pem")
        wait_until(lambda: listens(f"{network}.2", 7421))
        assert listens(f"{STORAGE}.2", 7421) == (network == STORAGE)

        weft("adapter", "add", "hv1", "--address", f"{network}.2:7421")
        socket = ["vm", "--at", "hv1", "--vhost-user", tmp_path / "vm.sock"]
        weft("volume", "attach", *socket)
        assert [attachment["usable_paths"] for attachment in weft("adapter", "list")[0]["attachments"]] == [1]
        assert f"{STORAGE}.1:4420" in run(*hypervisor, "ss", "--tcp", "--numeric").stdout
        weft("volume", "detach", *socket)
        assert not (tmp_path / "vm.sock").exists()
