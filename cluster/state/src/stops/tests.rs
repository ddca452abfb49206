use weft_proto::id::{IncarnationId, NodeId};

use crate::command::nodes::StopCommand;
use crate::tests::led::{Led, NO_FAULT};
use crate::tests::{Checked, geometry};
use crate::{Command, Reply};

fn led() -> Led {
    Led::new(Checked::cluster(3, 1024, geometry(2, 1)))
}

fn reserve(holder: Option<&str>, request: u64, node: u32) -> Command {
    StopCommand::Reserve {
        holder: holder.map(str::to_owned),
        request,
        nodes: [NodeId(node)].into(),
        seconds: 100,
        until: 0,
    }
    .into()
}

#[test]
fn only_its_holder_renews_a_reservation() {
    let cluster = &mut led().cluster;
    cluster.accept(reserve(Some("a"), 1, 1));
    assert_eq!(cluster.accept(reserve(Some("a"), 1, 1)), Reply::Unchanged);
    for other in [
        reserve(Some("b"), 2, 1),
        reserve(None, 2, 1),
        reserve(Some("a"), 2, 2),
    ] {
        weft_message::assert_says!(cluster.refuse(other), "^a has reserved the stop of node-1$");
    }
    cluster.start(NodeId(1));
    cluster.refuse(reserve(Some("b"), 2, 2));
    cluster.accept(reserve(Some("a"), 3, 1));
    assert_eq!(
        cluster.accept(StopCommand::Release { request: 1 }.into()),
        Reply::Unchanged
    );
    cluster.accept(StopCommand::Release { request: 3 }.into());
    cluster.accept(reserve(Some("b"), 4, 2));
}

#[test]
fn a_reservation_without_a_holder_ends_when_its_node_has_started_again() {
    let cluster = &mut led().cluster;
    cluster.accept(reserve(None, 1, 1));
    cluster.refuse(reserve(None, 2, 1));
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(1),
    });
    cluster.refuse(reserve(None, 2, 2));
    cluster.start(NodeId(1));
    cluster.accept(reserve(None, 2, 2));
}

#[test]
fn a_reservation_lasts_its_period_whatever_the_clocks_say() {
    let mut led = led();
    led.run(10, NO_FAULT);
    led.cluster.accept(reserve(Some("a"), 1, 1));
    led.run(99, &|_, report| report.agent.clock = Some(1_900_000_000));
    led.cluster.refuse(reserve(Some("b"), 2, 2));
    led.run(4, NO_FAULT);
    led.cluster.accept(reserve(Some("b"), 2, 2));
}
