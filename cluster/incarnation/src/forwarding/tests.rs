use weft_proto::id::{Epoch, IncarnationId};
use weft_proto::units::Lba;
use weft_state::map::Owner;

use super::*;

type TestServed = Served<&'static str, u32>;
type TestAction = Action<&'static str, u32, &'static str>;

const LOCAL: TestServed = Served::Here("engine");
const CONNECTED: TestServed = Served::By(1);
const NOT_CONNECTED: TestServed = Served::By(2);
const ALL: [TestServed; 4] = [Served::Nowhere, LOCAL, CONNECTED, NOT_CONNECTED];
const REFUSED: TestAction = Action::Refuse(BlockError::NotReady);
const TICK: Duration = Duration::from_nanos(1);
const OUT_OF_RANGE: BlockError = BlockError::OutOfRange {
    start: Lba(8),
    count: 1,
    blocks: 8,
};

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn connection(owner: &u32) -> Option<&'static str> {
    (*owner == 1).then_some("connection")
}

fn no_clock() -> Instant {
    panic!("this decision must not read the clock")
}

/// Returns the rule for a host with a KATO of 5 s, and a command's deadline with the time at which it passes.
fn command() -> (Policy, Deadline, Instant) {
    let (policy, arrived) = (Policy::new(Some(ms(5000))), Instant::now());
    let deadline = policy.deadline(arrived, no_clock);
    (policy, deadline, arrived + ms(150))
}

#[test]
fn timeouts_shrink_with_the_kato_of_the_host() {
    let arrived = Instant::now();
    for (host_kato, forward_kato, wait) in [
        (5000, 1000, 150),
        (1000, 1000, 150),
        (600, 600, 150),
        (200, 200, 50),
    ] {
        let policy = Policy::new(Some(ms(host_kato)));
        assert_eq!(policy.forward_kato(), ms(forward_kato));
        assert!(policy.forward_kato() <= COMMAND_QUIESCE);
        assert_eq!(policy.deadline(arrived, no_clock), Deadline(arrived + ms(wait)));
    }
}

#[test]
fn a_command_within_its_deadline_follows_the_volume() {
    let (policy, deadline, until) = command();
    let expected = [
        Action::Wait { until },
        Action::Serve("engine"),
        Action::Forward {
            connection: "connection",
            submit_deadline: Some(until),
        },
        Action::Connect { owner: 2, until },
    ];
    let now = until - TICK;
    assert_eq!(
        ALL.map(|served| policy.route_new(deadline, served, connection, || now)),
        expected
    );
    assert_eq!(
        ALL.map(|served| policy.route_waiting(deadline, served, connection, now)),
        expected
    );
}

#[test]
fn the_local_engine_takes_a_new_command_without_a_clock_read() {
    let (policy, deadline, _) = command();
    assert_eq!(
        policy.route_new(deadline, LOCAL, connection, no_clock),
        Action::Serve("engine")
    );
}

#[test]
fn an_expired_new_command_is_not_forwarded() {
    let (policy, deadline, until) = command();
    for served in [Served::Nowhere, CONNECTED, NOT_CONNECTED] {
        assert_eq!(policy.route_new(deadline, served, connection, || until), REFUSED);
    }
}

#[test]
fn an_expired_waiting_command_is_refused_on_every_route() {
    let (policy, deadline, until) = command();
    for served in ALL {
        assert_eq!(policy.route_waiting(deadline, served, connection, until), REFUSED);
    }
}

#[test]
fn waiting_commands_are_refused_once_the_association_has_ended() {
    let (policy, deadline, until) = command();
    policy.close();
    for served in ALL {
        assert_eq!(
            policy.route_waiting(deadline, served, connection, until - TICK),
            REFUSED
        );
    }
}

#[test]
fn a_host_without_a_kato_is_forwarded_at_any_age_but_waits_no_longer() {
    let (policy, arrived) = (Policy::new(None), Instant::now());
    assert_eq!(policy.forward_kato(), ms(1000));
    let now = arrived + ms(60_000);
    let deadline = policy.deadline(arrived, || now);
    assert_eq!(
        policy.route_new(deadline, CONNECTED, connection, || now),
        Action::Forward {
            connection: "connection",
            submit_deadline: None
        }
    );
    assert_eq!(
        policy.route_waiting(deadline, CONNECTED, connection, now + ms(150)),
        REFUSED
    );
}

#[test]
fn a_forwarded_command_is_never_forwarded_again() {
    assert_eq!(route_forwarded(LOCAL), Ok("engine"));
    assert_eq!(route_forwarded(CONNECTED), Err(BlockError::NotReady));
    assert_eq!(route_forwarded(TestServed::Nowhere), Err(BlockError::NotReady));
}

#[test]
fn a_command_that_was_not_executed_is_retried_until_its_deadline() {
    let (_, deadline, until) = command();
    let pause = ms(2);
    for (error, retry) in [
        (BlockError::NotReady, OnError::Retry { pause }),
        (OUT_OF_RANGE, OnError::RefreshSizeAndRetry { pause }),
    ] {
        assert_eq!(on_error(error.clone(), deadline, || until - TICK), retry);
        assert_eq!(
            on_error(error, deadline, || until),
            OnError::Fail(BlockError::NotReady)
        );
    }
}

#[test]
fn unknown_outcomes_and_final_errors_reach_the_host_unchanged() {
    let (_, deadline, _) = command();
    for error in [
        BlockError::Unknown,
        BlockError::Gone,
        BlockError::CapacityExceeded,
        BlockError::ReservationConflict,
    ] {
        assert_eq!(on_error(error.clone(), deadline, no_clock), OnError::Fail(error));
    }
}

#[test]
fn only_another_node_that_serves_is_forwarded_to() {
    let owner = Owner {
        node: NodeId(2),
        incarnation: IncarnationId(7),
        epoch: Epoch(3),
    };
    assert_eq!(remote_owner(Phase::Serving { owner }, NodeId(1)), Some(NodeId(2)));
    assert_eq!(remote_owner(Phase::Serving { owner }, NodeId(2)), None);
    let recovering = Phase::Recovering { owner, recover: None };
    for phase in [Phase::Unowned, recovering, Phase::Deleting { owner: Some(owner) }] {
        assert_eq!(remote_owner(phase, NodeId(1)), None);
    }
}

#[test]
fn a_failed_connection_attempt_delays_the_next_one() {
    let (backoff, now) = (ConnectBackoff::default(), Instant::now());
    assert!(backoff.allows_attempt(now));
    backoff.record_failure(now);
    assert!(!backoff.allows_attempt(now + ms(5) - TICK));
    assert!(backoff.allows_attempt(now + ms(5)));
}
