//! Adapters that are managed over the network.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::{Value, json};
use weft_client::adapter_protocol::{self as protocol, ALPN, ManagementRequest, Reply, Request};
use weft_health::Code;
use weft_message::assert_says;
use weft_node::config::ApiConfig;
use weft_node::local_cluster::{Adapter, Agents};
use weft_security::{Credential, Identity, server_name};

use crate::adapter::with_guest;
use crate::advice::Advice;
use crate::common::{binary, cluster_map, expect_refusal, folder, on_host, run};
use crate::http::{Http, cluster};

fn free_address(agents: &Agents) -> SocketAddr {
    let ip: IpAddr = agents.list[0].config.nvme_listen.ip();
    TcpListener::bind((ip, 0)).unwrap().local_addr().unwrap()
}

/// Starts an adapter that may create sockets under `folder/sockets`.
fn start(agents: &Agents, folder: &Path, name: &str, address: SocketAddr, options: &str) -> Adapter {
    std::fs::create_dir_all(folder.join("sockets")).unwrap();
    let options = format!(
        "--manage-listen {address} --socket-directory {}/sockets --cluster {} {options}",
        folder.display(),
        agents.control_addresses().join(",")
    );
    let adapter = Adapter::with_options(
        agents,
        &binary(),
        folder,
        name,
        &Vec::from_iter(options.split_whitespace()),
    )
    .unwrap();
    agents
        .wait_until("it listens", |_| TcpStream::connect(address).is_ok())
        .unwrap();
    adapter
}

/// Sends a request without the client's own checks, and returns the adapter's refusal.
fn refusal(
    agents: &Agents,
    address: SocketAddr,
    caller: &Identity,
    own: &Credential,
    request: Request,
) -> String {
    let request = ManagementRequest {
        cluster: cluster_map(agents).unwrap().cluster.unwrap().id,
        adapter: None,
        request,
    };
    let connector =
        tokio_rustls::TlsConnector::from(caller.client_config_for_holder(ALPN, own.claims().key.clone()));
    on_host(async {
        let stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let mut stream = connector.connect(server_name(), stream).await.unwrap();
        protocol::send(&mut stream, &request).await.unwrap();
        protocol::receive::<Reply>(&mut stream)
            .await
            .unwrap()
            .unwrap_err()
    })
}

#[test]
#[ignore = ".ci/full slow"]
fn only_administrators_manage_an_adapter_and_only_in_its_directories() {
    let folder = folder();
    let folder = folder.path();
    let top = folder.display();
    let agents = cluster(folder, 3, true, ApiConfig::default());
    for (name, role) in [
        ("a", "read-only"),
        ("reader", "read-only"),
        ("former", "administrator"),
    ] {
        run(
            &agents,
            &format!("credential create {name} --role {role} --out {top}/{name}.pem"),
        );
    }
    let load = |name: &str| Credential::load(&folder.join(format!("{name}.pem"))).unwrap();
    let address = free_address(&agents);
    let mut adapter = start(
        &agents,
        folder,
        "a",
        address,
        &format!("--credential {top}/a.pem"),
    );
    let add = format!("adapter add a --address {address}");
    expect_refusal(
        &agents,
        &format!("{add} --credential-name reader"),
        4,
        "does not have the credential",
    );
    expect_refusal(
        &agents,
        &format!("adapter add b --address {address} --credential-name a"),
        4,
        "is named a, not b",
    );
    run(&agents, &add);
    run(&agents, "volume create v --size 16MiB");
    symlink(folder, folder.join("sockets/link")).unwrap();
    for path in ["v.sock", "sockets/../v.sock", "sockets/link/v.sock"] {
        let line = format!("volume attach v --at a --vfio-user {top}/{path}");
        expect_refusal(&agents, &line, 4, "is not under its --socket-directory");
    }
    assert_eq!(run(&agents, "volume show v")["info"]["allowed_hosts"], json!([]));

    let socket = format!("{top}/sockets/v.sock");
    run(&agents, &format!("volume attach v --at a --vfio-user {socket}"));
    with_guest(&socket, |goes_on| {
        goes_on(&agents, "the guest runs");
        adapter.upgrade(&agents).unwrap();
        let is_served = |agents: &Agents| {
            let attachment = &run(agents, "adapter list")[0]["attachments"][0];
            attachment["guest_connected"] == true && attachment["encrypted"] == true
        };
        agents.wait_until("its successor is managed", is_served).unwrap();

        run(&agents, "credential revoke former");
        let detach = |socket: &str| Request::Detach {
            socket: socket.into(),
        };
        for (caller, request, reason) in [
            (Identity::default(), detach(&socket), "no credential"),
            (
                Identity::of_credential(load("reader")),
                Request::Status,
                "may not manage adapters",
            ),
            (
                Identity::of_credential(load("former")),
                detach(&socket),
                "revoked",
            ),
            (agents.identity(), Request::Upgrade, "only on its own server"),
            (agents.identity(), detach(&adapter.path("v.sock")), "is not under"),
        ] {
            let said = refusal(&agents, address, &caller, &load("a"), request);
            assert_says!(said, reason);
        }
        goes_on(&agents, "after the refusals");
    });
    expect_refusal(
        &agents,
        &format!("--credential {top}/reader.pem adapter list"),
        4,
        "only an administrator",
    );
    assert_eq!(
        agents
            .weft_ok(&["events"])
            .unwrap()
            .matches("manages adapter a")
            .count(),
        1
    );
    run(&agents, &format!("volume detach v --at a --vfio-user {socket}"));
    assert!(!Path::new(&socket).exists());
    assert_eq!(run(&agents, "volume show v")["info"]["allowed_hosts"], json!([]));
    run(&agents, "credential revoke a");
    expect_refusal(&agents, "adapter show a", 5, "has no credential for adapter a");
}

#[test]
fn the_rest_api_manages_an_adapter_and_notices_another_at_its_address() {
    let folder = folder();
    let folder = folder.path();
    let agents = cluster(folder, 3, false, ApiConfig::default());
    let api = Http::new(&agents, 1);
    let address = free_address(&agents);
    let new = json!({ "name": "a", "address": address });
    let unmanaged = Adapter::new(&agents, &binary(), folder, "a").unwrap();
    assert_eq!(unmanaged.status(&agents).unwrap()["management"], Value::Null);
    api.expect(409, "POST adapters", new.clone());
    drop(unmanaged);

    let other = folder.join("other");
    let mut adapter = start(&agents, &other, "a", address, "");
    api.expect(200, "POST adapters", new.clone());
    run(&agents, "volume create v --size 16MiB");
    let socket = other.join("sockets/v.sock");
    let attach = json!({ "volume": "v", "socket": socket, "protocol": "vhost-user" });
    for _ in 0..2 {
        assert_eq!(
            api.expect(200, "POST adapters/a/volumes", attach.clone())["vhost_user"],
            json!(socket)
        );
    }
    adapter.kill(&agents).unwrap();
    assert_says!(
        api.get("adapters")["items"][0]["error"].as_str().unwrap(),
        "does not respond"
    );
    adapter.start(&agents).unwrap();
    let is_back = |_: &Agents| api.get("adapters/a")["attachments"][0]["volume"] == "v";
    agents.wait_until("it has its attachment again", is_back).unwrap();
    api.expect(
        200,
        &format!("DELETE adapters/a/volumes/v?socket={}", socket.display()),
        Value::Null,
    );
    assert_eq!(api.get("adapters/a")["attachments"], json!([]));
    adapter.kill(&agents).unwrap();

    // Its server has been installed anew.
    let _new = start(&agents, &folder.join("new"), "a", address, "");
    assert_says!(
        api.get("adapters/a")["error"].as_str().unwrap(),
        "another adapter"
    );
    api.expect(409, "POST adapters", new.clone());
    api.expect(200, "DELETE adapters/a", Value::Null);
    api.expect(200, "POST adapters", new);
}

#[test]
fn a_killed_adapter_is_down_until_it_is_removed() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, false, ApiConfig::default());
    let address = free_address(&agents);
    let mut adapter = start(&agents, folder.path(), "a", address, "");
    run(&agents, &format!("adapter add a --address {address}"));
    adapter.kill(&agents).unwrap();
    let advice = Advice::of(Code::AdapterDown, &agents);
    assert_says!(advice.check.action, "^start adapter a");
    advice.run(&agents, "adapter remove", "");
    advice.expect_gone(&agents);
}

#[test]
fn of_two_attaches_at_the_same_time_only_one_keeps_the_volume() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, false, ApiConfig::default());
    let adapters = ["a", "b"].map(|name| Adapter::new(&agents, &binary(), folder.path(), name).unwrap());
    for round in 0..4 {
        let volume = &format!("v{round}");
        run(&agents, &format!("volume create {volume} --size 16MiB"));
        let attached = std::thread::scope(|scope| {
            let attaches = adapters.each_ref().map(|adapter| {
                scope.spawn(|| adapter.attach(&agents, volume, "--vhost-user", 0, &[]).is_ok())
            });
            attaches.map(|attach| usize::from(attach.join().unwrap()))
        });
        let hosts = run(&agents, &format!("volume show {volume}"))["info"]["allowed_hosts"]
            .as_array()
            .unwrap()
            .len();
        // On a slow machine the second may find the first not connected yet, and take its place.
        assert_eq!(hosts, attached.into_iter().max().unwrap(), "{attached:?}");
    }
}
