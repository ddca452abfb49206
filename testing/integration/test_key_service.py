"""The manual's recipe for Vault, against a real server."""

import json
import os
import re
import shutil
import subprocess
import textwrap

import pytest
from conftest import TOP, listens, run, wait_until

ADDRESS = "https://127.0.0.1:8200"


class Vault:
    def __init__(self, directory):
        self.directory = directory
        self.process = None
        self.certificate = directory / "ca.pem"
        key = directory / "server.key"
        request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=vault -addext subjectAltName=IP:127.0.0.1"
        run(*request.split(), "-keyout", key, "-out", self.certificate)
        listener = {"address": "127.0.0.1:8200", "tls_cert_file": str(self.certificate), "tls_key_file": str(key)}
        config = {"storage": {"file": {"path": str(directory / "data")}}, "listener": {"tcp": listener}}
        (directory / "config.json").write_text(json.dumps({**config, "disable_mlock": True}))
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}
        self.environment |= {"VAULT_ADDR": ADDRESS, "VAULT_CACERT": str(self.certificate)}
        self.unseal_key = None

    def vault(self, *arguments):
        return run("vault", *arguments, env=self.environment).stdout

    def start(self):
        command = ["vault", "server", "-config", self.directory / "config.json"]
        self.process = subprocess.Popen(command, env=self.environment, stdout=subprocess.DEVNULL)
        wait_until(lambda: listens("127.0.0.1", 8200))
        if not self.unseal_key:
            created = json.loads(self.vault("operator", "init", "-key-shares=1", "-key-threshold=1", "-format=json"))
            self.unseal_key = created["unseal_keys_b64"][0]
            self.environment["VAULT_TOKEN"] = created["root_token"]
        self.vault("operator", "unseal", self.unseal_key)

    def stop(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def vault(tmp_path):
    service = Vault(tmp_path)
    service.start()
    service.vault("secrets", "enable", "-path=secret", "kv-v2")
    wait_until(lambda: run("vault", "read", "secret/config", env=service.environment, check=False).returncode == 0)
    yield service
    service.stop()


def test_keys_are_rotated_and_volumes_outlast_an_outage_of_the_service(vault, cluster):
    page = (TOP / "docs/operating/encryption.md").read_text().split("## Keep the key in Vault")[1].split("\n## ")[0]
    login = cluster.directory / "vault"
    page = page.replace("/etc/weft/vault", str(login)).replace("https://vault.example.org:8200", ADDRESS)
    page = page.replace("/usr/share/weft/vault-keys", shutil.copy(TOP / "packaging/vault-keys", cluster.directory))
    store, issue, config, rotate = map(textwrap.dedent, re.findall(r"```\w+\n(.*?) *```", page, re.S))

    def follow(commands):
        function = f'weft() {{ {cluster.program} "$@"; }}\n'
        run("bash", "-euo", "pipefail", "-c", function + commands, env=vault.environment | cluster.environment)

    follow(store + issue)
    shutil.copy(vault.certificate, login)
    cluster.form(settings={"encryption": {"key_command": json.loads(config.split("=")[1])}})
    data = os.urandom(1 << 20)
    (cluster.directory / "image").write_bytes(data)
    cluster.weft("volume", "import", cluster.directory / "image", "v", "--encrypt")

    def info():
        return cluster.weft("volume", "show", "v")["info"]

    def expect_data():
        wait_until(lambda: info()["state"] == "serving")
        cluster.weft("volume", "export", "v", cluster.directory / "copy", "--force")
        assert (cluster.directory / "copy").read_bytes() == data

    first = vault.vault("kv", "get", "-field=keys", "secret/weft").split()
    unreadable = 'vault() { [ "$2" != get ] && command vault "$@"; }\n'
    follow(f"set +e +o pipefail\n{unreadable}{rotate}true")
    assert vault.vault("kv", "get", "-field=keys", "secret/weft").split() == first
    follow(rotate)
    second = vault.vault("kv", "get", "-field=keys", "secret/weft").split()
    assert len(first) == len(second) == 1 and first != second

    vault.stop()
    owner = int(info()["owner"][1:])
    cluster.kill(owner)
    wait_until(lambda: info()["owner"] not in (None, f"n{owner}"))
    expect_data()

    cluster.launch(owner)
    for other in set(cluster.agents) - {owner}:
        cluster.kill(other)
        cluster.launch(other)
    wait_until(lambda: info()["state"] == "locked")
    vault.start()
    expect_data()

    stored = ["grep", "-rlF", "--exclude=drive*", "-e", first[0], "-e", second[0], cluster.directory]
    assert run(*stored, check=False).stdout == ""
