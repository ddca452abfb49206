//! Several hosts on one volume, each through a node of its own.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use weft_block::{BlockDevice as _, BlockError, Durability, Extended, Response};
use weft_buffer::Bytes;
use weft_initiator::{Multipath, MultipathOptions};
use weft_node::local_cluster::Agents;
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::log::ReservationNotificationType;
use weft_proto::nvme::reservation::{
    AcquireAction, PersistChange, RegisterAction, ReleaseAction, ReservationChange, ReservationType,
};
use weft_proto::units::{Lba, LbaRange};

use crate::common::{IO_TIMEOUT, cluster, folder, on_host, path_options, run, volume_with};

const FIRST: LbaRange = LbaRange {
    start: Lba(0),
    count: 1,
};

/// Connects host `number`, whose key is `number + 1`, through the node of that index alone.
async fn host(agents: &Agents, subnqn: &Nqn, number: usize) -> Multipath {
    let address = agents.list[number].config.nvme_listen;
    let mut connect = path_options(address, subnqn);
    connect.host.hostid = HostId([number as u8 + 1; 16]);
    let options = MultipathOptions {
        retry_timeout: IO_TIMEOUT,
        ..MultipathOptions::new(connect, vec![address], 1)
    };
    Multipath::connect(options).await.unwrap()
}

async fn reserve(host: &Multipath, change: ReservationChange) {
    // The hosts of a busy machine repeat commands, and a repeated one may conflict. The state is checked afterwards.
    let (retries, outcome) = (
        host.host_retries(),
        host.extended(&Extended::Reserve(change)).await,
    );
    assert!(
        outcome == Ok(Response::Done) || host.host_retries() > retries,
        "{change:?}: {outcome:?}"
    );
}

fn register(new_key: u64) -> ReservationChange {
    ReservationChange::Register {
        action: RegisterAction::Register,
        ignore_existing_key: false,
        persist: PersistChange::Set,
        current_key: 0,
        new_key,
    }
}

/// Returns whether a host may read, and whether it may write.
async fn access(host: &Multipath) -> [bool; 2] {
    loop {
        let outcomes = [
            host.read(FIRST).await.map(drop),
            host.write(Lba(0), &[vec![1; 4096].into()], Durability::Durable)
                .await,
        ];
        if !outcomes.contains(&Err(BlockError::Unknown)) {
            assert!(
                outcomes
                    .iter()
                    .all(|outcome| matches!(outcome, Ok(()) | Err(BlockError::ReservationConflict))),
                "{outcomes:?}"
            );
            return outcomes.map(|outcome| outcome.is_ok());
        }
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn hosts_on_different_paths_count_up_one_block_while_owners_die() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 4, 256);
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    on_host(async {
        let hosts = join_all((0..4).map(|number| host(&agents, &subnqn, number))).await;
        let (won, unknown, is_over) = (RefCell::new(BTreeSet::new()), Cell::new(0), Cell::new(false));
        let read = async |host: &Multipath| {
            let block = host.read(FIRST).await.unwrap();
            (u64::from_le_bytes(*block.first_chunk().unwrap()), block)
        };
        let count = async |(number, host): (u8, &Multipath)| {
            while !is_over.get() {
                // The block has a slot for each host, with the last count that it has won.
                let (count, expected) = read(host).await;
                let (slot, next) = (8 + 8 * usize::from(number), (count + 1).to_le_bytes());
                let mut data = expected.to_vec();
                data[..8].copy_from_slice(&next);
                data[slot..slot + 8].copy_from_slice(&next);
                let is_won = match host
                    .extended(&Extended::CompareAndWrite {
                        start: Lba(0),
                        expected,
                        data: Bytes::from(data),
                    })
                    .await
                {
                    Ok(response) => response == Response::Done,
                    Err(error) => {
                        assert_eq!(error, BlockError::Unknown);
                        unknown.update(|unknown| unknown + 1);
                        // A pair that changes nothing waits for the lost one.
                        let (_, block) = read(host).await;
                        let _ = host
                            .extended(&Extended::CompareAndWrite {
                                start: Lba(0),
                                expected: block.clone(),
                                data: block,
                            })
                            .await;
                        read(host).await.1[slot..slot + 8] == next
                    }
                };
                assert!(
                    !is_won || won.borrow_mut().insert(count + 1),
                    "count {} was won twice",
                    count + 1
                );
            }
        };
        let advance = async || {
            let wanted = won.borrow().len() + 50;
            while won.borrow().len() < wanted {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let faults = async {
            for _ in 0..2 {
                advance().await;
                let owner = agents.owner("v").unwrap();
                agents.kill(owner).unwrap();
                advance().await;
                agents.start(owner).unwrap();
                agents.wait_for_drives(4).unwrap();
            }
            is_over.set(true);
        };
        join(join_all((0..).zip(&hosts).map(count)), faults).await;
        let last = read(&hosts[0]).await.0;
        println!(
            "count {last}, {} successes, {} unknown outcomes",
            won.borrow().len(),
            unknown.get()
        );
        assert_eq!(last, won.borrow().len() as u64);
    });
}

#[test]
#[ignore = ".ci/full slow"]
fn reservations_hold_over_every_path_and_through_moves_takeovers_and_restarts() {
    use ReservationType as Type;

    let directory = folder();
    let mut agents = cluster(directory.path(), 4, 256);
    let subnqn = volume_with(&agents, "v", "16MiB", "2+1");
    on_host(async {
        let [holder, registrant, stranger] = [
            host(&agents, &subnqn, 0).await,
            host(&agents, &subnqn, 1).await,
            host(&agents, &subnqn, 2).await,
        ];
        let notices: Rc<RefCell<Vec<_>>> = Rc::default();
        let heard = Rc::clone(&notices);
        registrant.on_notification(move |kind| heard.borrow_mut().push(kind));
        reserve(&holder, register(1)).await;
        reserve(&registrant, register(2)).await;
        let acquire = |action, rtype, preempt_key| ReservationChange::Acquire {
            action,
            rtype,
            current_key: 1,
            preempt_key,
        };
        let (all, reads, none) = ([true; 2], [true, false], [false; 2]);
        for (rtype, others) in [
            (Type::WriteExclusive, [reads, reads]),
            (Type::ExclusiveAccess, [none, none]),
            (Type::WriteExclusiveRegistrantsOnly, [all, reads]),
            (Type::ExclusiveAccessRegistrantsOnly, [all, none]),
            (Type::WriteExclusiveAllRegistrants, [all, reads]),
            (Type::ExclusiveAccessAllRegistrants, [all, none]),
        ] {
            reserve(&holder, acquire(AcquireAction::Acquire, rtype, 0)).await;
            assert_eq!(
                (
                    access(&holder).await,
                    [access(&registrant).await, access(&stranger).await]
                ),
                (all, others),
                "{rtype:?}"
            );
            reserve(
                &holder,
                ReservationChange::Release {
                    action: ReleaseAction::Release,
                    rtype: Some(rtype),
                    current_key: 1,
                },
            )
            .await;
        }
        let rtype = Type::ExclusiveAccessRegistrantsOnly;
        reserve(&holder, acquire(AcquireAction::Acquire, rtype, 0)).await;
        reserve(&holder, acquire(AcquireAction::PreemptAndAbort, rtype, 2)).await;
        // A notification goes with its controller, which a busy machine may lose.
        while registrant.host_retries() == 0
            && notices.borrow().last() != Some(&ReservationNotificationType::REGISTRATION_PREEMPTED)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for step in ["move", "takeover", "restart"] {
            match step {
                "move" => drop(run(
                    &agents,
                    &format!("volume move v --to {}", agents.list[3].config.name),
                )),
                "takeover" => agents.kill(3).unwrap(),
                _ => {
                    (0..3).for_each(|index| agents.kill(index).unwrap());
                    (0..4).for_each(|index| agents.start(index).unwrap());
                }
            }
            assert_eq!(
                [access(&holder).await, access(&registrant).await],
                [all, none],
                "after the {step}"
            );
            let Ok(Response::Reservations(status)) = stranger.extended(&Extended::Report).await else {
                panic!("no report")
            };
            assert_eq!(
                (status.rtype, status.registrants.len(), status.registrants[0].key),
                (Some(rtype), 1, 1)
            );
        }
        let shown = agents.weft_ok(&["volume", "show", "v"]).unwrap();
        assert!(shown.contains("key 0x1"), "{shown}");
        weft_message::assert_says!(shown, "exclusive access, registrants only");
    });
}
