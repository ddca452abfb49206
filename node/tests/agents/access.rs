//! Who gets a volume in a secure cluster: the names of guests, the secrets of adapters, and what a volume operator may do.

use serde_json::{Value, json};
use weft_health::Code;
use weft_initiator::{ConnectError, Controller};
use weft_node::local_cluster::{Adapter, Agents};

use crate::adapter::{usable_paths, with_guest};
use crate::advice::Advice;
use crate::common::{
    HOSTNQN, binary, cluster, expect_error, expect_refusal, folder, on_host, path_options, run,
    secure_cluster,
};
use crate::security::create_credential;

/// Connects to `volume` through the first node as `host`, without a secret.
fn connect_as(agents: &Agents, volume: &str, host: &Value) -> Result<(), ConnectError> {
    let subnqn = run(agents, &format!("volume show {volume}"))["info"]["subnqn"].clone();
    let mut options = path_options(
        agents.list[0].config.nvme_listen,
        &subnqn.as_str().unwrap().parse().unwrap(),
    );
    options.host.hostnqn = host.as_str().unwrap().parse().unwrap();
    on_host(async { Controller::connect(options).await.map(drop) })
}

/// Returns the health check with this code.
fn check(agents: &Agents, code: &str) -> Option<Value> {
    let health: Value = serde_json::from_slice(&agents.weft(&["--json", "health"]).unwrap().stdout).unwrap();
    health["checks"]
        .as_array()
        .unwrap()
        .iter()
        .find(|check| check["code"] == code)
        .cloned()
}

fn wait_for_denial(agents: &Agents, volume: &str, host: &Value, reason: &str) {
    let is_denied = |agents: &Agents| {
        connect_as(agents, volume, host).is_err()
            && std::fs::read_to_string(agents.list[0].log_path())
                .unwrap()
                .contains(reason)
    };
    agents.wait_until(reason, is_denied).unwrap();
}

#[test]
fn the_name_of_an_agents_guest_opens_nothing_on_the_network() {
    let directory = folder();
    let agents = cluster(directory.path(), 1, 128);
    run(&agents, "volume create v --size 16MiB --ec 1+0 --no-redundancy");
    let socket = directory.path().join("v.sock");
    let guest = run(
        &agents,
        &format!("volume attach v --vfio-user {}", socket.display()),
    )["host"]
        .clone();
    assert!(crate::guests::serves(&socket));
    connect_as(&agents, "v", &guest).unwrap_err();
    wait_for_denial(&agents, "v", &guest, "the name of an agent's guest");
}

#[test]
#[ignore = ".ci/full slow"]
fn running_attachments_get_secrets_and_tls_and_then_all_hosts_need_a_secret() {
    let directory = folder();
    let mut agents = crate::common::agents(directory.path(), 3, 256);
    agents.set_secure(false);
    agents.form(3).unwrap();
    run(&agents, "volume create v --size 16MiB --ec 2+1");
    let adapter = Adapter::new(&agents, &binary(), directory.path(), "a").unwrap();
    let socket = adapter.attach(&agents, "v", "--vfio-user", 0, &[]).unwrap();
    let attachment = |agents: &Agents| adapter.status(agents).unwrap()["attachments"][0].clone();
    let host = attachment(&agents)["host"].clone();
    let secure = format!("adapter secure --adapter-socket {}", adapter.path("control"));
    expect_error(&agents, &secure, 4, &["weft security enable"]);
    with_guest(&socket, |goes_on| {
        goes_on(&agents, "the guest runs");
        run(&agents, "security enable");
        let advice = Advice::of(Code::AdapterWithoutSecret, &agents);
        weft_message::assert_says!(
            advice.check.action,
            "^run `weft adapter secure` on the server of adapter a$"
        );
        expect_refusal(
            &agents,
            "security set --require-host-secrets on",
            4,
            "would be locked out",
        );

        let values = format!("--adapter-socket {} --no-tls", adapter.path("control"));
        let secured = advice.run(&agents, "adapter secure", &values);
        advice.expect_gone(&agents);
        assert_eq!(secured[0]["secrets"], json!(["host", "controller"]));
        assert_eq!(attachment(&agents)["encrypted"], false);
        assert_eq!(
            run(&agents, &secure)[0]["secrets"],
            json!(["host", "controller", "tls_psk"])
        );
        let is_encrypted =
            |agents: &Agents| attachment(agents)["encrypted"] == true && usable_paths(agents, &adapter) == 3;
        agents.wait_until("all paths use TLS", is_encrypted).unwrap();
        goes_on(&agents, "with TLS");
    });
    assert_eq!(check(&agents, "adapter_without_secret"), None);
    wait_for_denial(&agents, "v", &host, "connected without TLS");

    run(
        &agents,
        &format!("volume attach v --shared --host {HOSTNQN} --no-authentication"),
    );
    assert_eq!(
        check(&agents, "host_without_secret").unwrap()["subjects"],
        json!([HOSTNQN])
    );
    run(&agents, &format!("volume detach v --host {HOSTNQN}"));
    assert_eq!(
        run(&agents, "security set --require-host-secrets ON")["requires_host_secrets"],
        true
    );
    expect_refusal(
        &agents,
        &format!("volume attach v --shared --host {HOSTNQN} --from 127.0.0.1"),
        4,
        "which this cluster requires",
    );
    wait_for_denial(&agents, "v", &json!(HOSTNQN), "which this cluster requires");
    assert_eq!(
        run(&agents, &format!("volume attach v --shared --host {HOSTNQN}"))["proof"],
        "secret"
    );
}

#[test]
fn a_volume_operator_secures_its_adapters_and_stays_within_its_pools_and_limits() {
    let directory = folder();
    let agents = secure_cluster(directory.path(), 1, 256);
    let shape = "--size 16MiB --ec 1+0 --no-redundancy";
    run(&agents, "pool create tenant");
    let tenant = create_credential(
        &agents,
        "tenant",
        &["--role", "volume-operator", "--pool", "tenant"],
    );
    let as_tenant = |line: &str| format!("--credential {tenant} {line}");
    run(&agents, &format!("volume create foreign {shape}"));
    run(
        &agents,
        &as_tenant(&format!("volume create v --pool tenant {shape}")),
    );
    let adapter = Adapter::new(&agents, &binary(), directory.path(), "a").unwrap();
    adapter
        .attach(&agents, "foreign", "--vhost-user", 0, &["--no-tls"])
        .unwrap();
    run(&agents, &format!("host secret generate {HOSTNQN}"));
    assert_eq!(run(&agents, &as_tenant("host secret list")), json!([]));

    let socket = ["first", "repeated"].map(|_| {
        adapter
            .attach(&agents, "v", "--vfio-user", 0, &["--credential", &tenant])
            .unwrap()
    });
    with_guest(&socket[0], |goes_on| goes_on(&agents, "the guest runs"));
    let listed = run(&agents, &as_tenant("host secret list"));
    assert_eq!(listed.as_array().unwrap().len(), 1);
    assert_eq!(listed[0]["kinds"], json!(["host", "controller", "tls_psk"]));
    connect_as(&agents, "v", &listed[0]["nqn"]).unwrap_err();
    let attached = run(
        &agents,
        &as_tenant(&format!("volume attach v --shared --host {HOSTNQN}")),
    );
    assert_eq!(attached["secrets"], json!(["host"]));
    expect_refusal(
        &agents,
        &as_tenant(&format!("host secret show {HOSTNQN}")),
        4,
        "access denied",
    );

    run(&agents, "volume set v --max-iops 500");
    let lifting = as_tenant("volume set v --max-iops off --compression lz4");
    expect_refusal(&agents, &lifting, 4, "limited volume v to 500 IOPS");
    assert_eq!(run(&agents, "volume show v")["info"]["compression"], "off");
    run(&agents, &as_tenant("volume set v --max-iops 400"));
    run(&agents, "volume set v --max-iops 900 --compression lz4");

    run(&agents, &as_tenant("volume delete v --force"));
    let has_two_holders = |agents: &Agents| run(agents, "host secret list").as_array().unwrap().len() == 2;
    agents
        .wait_until("its adapter's secrets are gone", has_two_holders)
        .unwrap();
}
