//! The driver's readiness, log and metrics.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use tonic::Code;
use weft_csi::proto::Mode;
use weft_node::local_cluster::Agents;

use super::{Driver, capability, code, new_volume};
use crate::common::{self, expect_refusal, folder, on_host};

fn scrape(log: &str) -> String {
    let address = log
        .split_once("serving metrics address=")
        .unwrap()
        .1
        .lines()
        .next()
        .unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

#[test]
fn the_driver_is_ready_with_its_cluster_and_records_calls_without_secrets() {
    let folder = folder();
    let agents = common::agents(folder.path(), 3, 256);
    let check = |node: &str| {
        format!(
            "csi --check --endpoint {}/{node}/csi.sock",
            folder.path().display()
        )
    };
    let log = |node: &str| fs::read_to_string(folder.path().join(node).join("log")).unwrap();
    let secret = weft_auth::ChapSecret::generate(weft_auth::Hash::Sha256).expose();
    on_host(async {
        expect_refusal(&agents, &check("one"), 1, "no driver replies");
        let start = || {
            Driver::start_with(&agents, folder.path(), "one", |command| {
                command.args(["--services=controller", "--metrics-listen=127.0.0.1:0"]);
                command.env("WEFT_LOG", "info,weft_csi=trace");
            })
        };
        let driver = start();
        expect_refusal(&agents, &check("one"), 1, "is not ready");
        assert!(scrape(&log("one")).contains("weft_csi_ready 0\n"));
        agents.form(3).unwrap();
        // A secure cluster's credential did not exist when the driver started.
        drop(driver);
        let driver = start();
        let is_ready = |agents: &Agents| agents.weft_ok(&Vec::from_iter(check("one").split(' '))).is_ok();
        agents.wait_until("the driver is ready", is_ready).unwrap();

        driver
            .controller()
            .create_volume(new_volume("v", 8, ""))
            .await
            .unwrap();
        for (given, expected) in [(&secret[..], Code::Ok), (&secret[1..], Code::InvalidArgument)] {
            let request = weft_csi::proto::ControllerPublishRequest {
                volume_id: "v".into(),
                node_id: "nqn.2026-11.io.weft:csi:one".into(),
                volume_capability: Some(capability("", Mode::SingleNodeWriter)),
                secrets: super::map(&[("dhchap-secret", given)]),
            };
            assert_eq!(
                code(driver.controller().controller_publish_volume(request).await),
                expected
            );
        }
        let written = log("one");
        for line in [
            "CreateVolume has succeeded name=\"v\"",
            "ControllerPublishVolume has failed volume_id=\"v\"",
        ] {
            weft_message::assert_says!(written, line);
        }
        assert!(!written.contains(&secret[12..40]), "{written}");
        let metrics = scrape(&written);
        for line in [
            "weft_csi_ready 1\n",
            "weft_csi_calls_total{method=\"CreateVolume\",code=\"Ok\"} 1\n",
            "weft_csi_calls_total{method=\"ControllerPublishVolume\",code=\"InvalidArgument\"} 1\n",
            "weft_csi_call_seconds_count{method=\"ControllerPublishVolume\"} 2\n",
            "weft_csi_calls_in_flight{method=\"CreateVolume\"} 0\n",
        ] {
            assert!(metrics.contains(line), "{line} in {metrics}");
        }

        let _node = Driver::start_with(&agents, folder.path(), "two", |command| {
            command.arg("--services=node");
        });
        fs::remove_dir(folder.path().join("two/state")).unwrap();
        expect_refusal(&agents, &check("two"), 1, "is not ready");
        let written = log("two");
        assert!(
            written.contains("two/state is gone") && !written.contains("metrics"),
            "{written}"
        );
    });
}
