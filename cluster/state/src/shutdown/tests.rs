use std::time::Duration;

use weft_proto::id::{NodeId, StripeNumber, VolumeId};

use crate::command::nodes::ShutdownCommand;
use crate::leader::LeaderCore;
use crate::tests::led::{Led, NO_FAULT};
use crate::tests::{Checked, geometry};
use crate::{Command, Reply};

/// Returns three servers that are shut down, and the volume that the third server has closed.
fn shut_down() -> (Led, VolumeId) {
    let mut cluster = Checked::cluster(3, 256, geometry(1, 1));
    let volume = cluster.volume("v");
    cluster.serve(volume, 3);
    let mut led = Led::new(cluster);
    led.cluster.accept(ShutdownCommand::Begin.into());
    led.cluster.accept(Command::Handover {
        volume,
        epoch: led.cluster.state.map.volumes[&volume].epoch,
        last_stripe: StripeNumber(9),
        in_doubt: Vec::new(),
        to: NodeId(3),
    });
    (led, volume)
}

fn stop(led: &mut Led, node: u32) {
    let incarnation = led.cluster.state.map.nodes[&NodeId(node)].incarnation.unwrap();
    led.cluster.accept(Command::MarkDead { incarnation });
}

fn start(led: &mut Led, node: u32) {
    let incarnation = led.cluster.start(NodeId(node));
    led.cluster.register(incarnation);
}

/// Returns the command of a leader that hears every live agent.
fn decision(led: &Led) -> Option<Command> {
    let map = &led.cluster.state.map;
    let mut core = LeaderCore::default();
    map.incarnations
        .keys()
        .for_each(|id| _ = core.heartbeat(Duration::ZERO, *id));
    core.decide(Duration::ZERO, map).command
}

#[test]
fn a_server_that_is_off_for_an_hour_costs_no_drive_no_volume_and_no_warning() {
    let (mut led, _) = shut_down();
    for node in [3, 1, 2] {
        stop(&mut led, node);
    }
    start(&mut led, 2);
    start(&mut led, 1);
    led.run(3600, NO_FAULT);
    assert_eq!(decision(&led), None);
    assert_eq!(led.check("cluster_shut_down").unwrap().subjects, ["node-3"]);
    assert_eq!(
        (led.check("node_down"), led.check("volume_unavailable")),
        (None, None)
    );
    let map = &led.cluster.state.map;
    assert!(map.drives.values().all(|drive| drive.out.is_none()));
    assert!(map.nodes.values().all(|node| node.fitness.penalty == 0));

    start(&mut led, 3);
    led.run(3, NO_FAULT);
    assert!(led.cluster.state.map.shutdown.is_some());
    led.run(1, NO_FAULT);
    assert!(matches!(
        decision(&led),
        Some(Command::BeginTakeover { node: NodeId(3), .. })
    ));
}

#[test]
fn a_repeated_shutdown_starts_over_only_if_all_servers_are_back() {
    let (mut led, _) = shut_down();
    let awaited = |led: &mut Led| {
        led.run(60, NO_FAULT);
        led.check("cluster_shut_down").unwrap().subjects
    };
    assert_eq!(awaited(&mut led), ["node-1", "node-2", "node-3"]);
    let decided_on = led
        .cluster
        .state
        .map
        .shutdown
        .as_ref()
        .map(|shutdown| shutdown.first_incarnation);
    start(&mut led, 1);
    assert_eq!(led.cluster.apply(ShutdownCommand::Begin.into()), Reply::Unchanged);
    assert_eq!(awaited(&mut led), ["node-2", "node-3"]);
    start(&mut led, 2);
    start(&mut led, 3);
    led.cluster.accept(ShutdownCommand::Begin.into());
    assert_eq!(
        led.cluster.apply(ShutdownCommand::Resume { decided_on }.into()),
        Reply::Unchanged
    );
    assert_eq!(awaited(&mut led).len(), 3);
}

#[test]
fn a_witness_need_not_restart() {
    let (mut led, _) = shut_down();
    led.cluster.state.map.nodes.get_mut(&NodeId(1)).unwrap().witness = true;
    let map = &led.cluster.state.map;
    let awaited = map
        .shutdown
        .as_ref()
        .unwrap()
        .awaited_nodes(map)
        .map(|node| node.id.0);
    assert_eq!(Vec::from_iter(awaited), [2, 3]);
}

#[test]
fn after_a_resume_without_a_server_its_drives_get_the_whole_rebuild_delay() {
    let (mut led, _) = shut_down();
    stop(&mut led, 2);
    led.run(1000, NO_FAULT);
    led.cluster
        .accept(ShutdownCommand::Resume { decided_on: None }.into());
    let out = |led: &Led| {
        led.cluster
            .state
            .map
            .drives
            .values()
            .filter(|drive| drive.out.is_some())
            .count()
    };
    led.run(600, NO_FAULT);
    assert_eq!(out(&led), 0);
    led.run(1, NO_FAULT);
    assert_eq!(out(&led), 1);
}

#[test]
fn a_server_that_was_down_before_is_not_waited_for() {
    let (mut led, _) = shut_down();
    led.cluster
        .accept(ShutdownCommand::Resume { decided_on: None }.into());
    stop(&mut led, 2);
    led.cluster.accept(ShutdownCommand::Begin.into());
    start(&mut led, 1);
    start(&mut led, 3);
    led.run(4, NO_FAULT);
    assert_eq!(led.cluster.state.map.shutdown, None);
}
