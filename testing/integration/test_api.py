"""The REST API against schemathesis, and with a certificate of its own."""

import socket
import ssl

import requests
from conftest import run, wait_until

#: Its requests would end the run for all others: they remove its own credential, or the agent that it calls.
LEFT_OUT = ["removeNode", "revokeCredential"]
NAMES = {
    "volume": "v",
    "snapshot": "s",
    "node": "n4",
    "drive": "n4-1",
    "pool": "default",
    "repository": "r",
    "host": "nqn.2014-08.org.example:host",
}


def test_schemathesis_finds_nothing(cluster, tmp_path):
    repository = f'[[api.repository]]\nname = "r"\nlocation = "{cluster.directory}/backups"'
    cluster.form(nodes=4, api=f"allow_plain_http = true\n{repository}")
    cluster.weft("volume", "create", "v", "--size", "8MiB")
    cluster.weft("snapshot", "create", "v", "s")
    # Invented names would hardly get past the search for the object.
    (tmp_path / "schemathesis.toml").write_text(
        "[dictionaries]\n"
        + "".join(f'{key} = {{ values = ["{value}"] }}\n' for key, value in NAMES.items())
        + "[parameters]\n"
        + "".join(f'"path.{key}" = {{ dictionary = "{key}", probability = 0.7 }}\n' for key in NAMES)
    )
    command = ["schemathesis", "run", "http://127.0.1.1:8420/api/v1/openapi.json", "--checks", "all", "--seed", "1"]
    command += ["--max-examples", "20", "--request-timeout", "120", "--generation-database", "none", "--no-color"]
    command += ["--header", f"Authorization: Bearer {cluster.token}", "--suppress-health-check", "all"]
    command += [f"--exclude-operation-id={operation}" for operation in LEFT_OUT]
    print(run(*command, cwd=tmp_path).stdout)


def test_the_certificate_of_a_node_passes_strict_verification(cluster):
    cluster.form()
    context = ssl.create_default_context(cafile=cluster.authority)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    with context.wrap_socket(socket.create_connection(("127.0.1.2", 8420)), server_hostname="127.0.1.2") as connection:
        assert ("DNS", "weft") in connection.getpeercert()["subjectAltName"]


def test_a_configured_certificate_is_required_and_replaced_without_a_restart(cluster):
    certificate, key = cluster.directory / "api.crt", cluster.directory / "api.key"

    def issue(algorithm):
        names = ["-subj", "/CN=weft", "-addext", "subjectAltName=IP:127.0.1.1"]
        run("openssl", "req", "-x509", "-newkey", algorithm, "-nodes", "-keyout", key, "-out", certificate, *names)
        return ssl.PEM_cert_to_DER_cert(certificate.read_text())

    def presented():
        return ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(("127.0.1.1", 8420)))

    first = issue("rsa:2048")
    cluster.start(1, api=f'certificate_file = "{certificate}"\nkey_file = "{key}"')
    assert presented() == first
    assert "use https://" in requests.get("http://127.0.1.1:8420/", timeout=60).text
    new = {"agent": "127.0.1.1:7420", "name": "own", "voters": 1, "secure": True}
    created = requests.post("https://127.0.1.1:8420/api/v1/cluster", json=new, verify=certificate, timeout=60)
    assert created.status_code == 201, created.text
    second = issue("ed25519")
    wait_until(lambda: presented() == second)
    headers = {"Authorization": f"Bearer {created.json()['credential']['token']}"}
    status = requests.get("https://127.0.1.1:8420/api/v1/status", headers=headers, verify=certificate, timeout=60)
    assert status.json()["name"] == "own"
