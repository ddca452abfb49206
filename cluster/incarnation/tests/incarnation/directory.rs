//! When an owner accepts narrower bands.

use std::cell::RefCell;
use std::rc::Rc;

use futures_util::FutureExt as _;
use weft_incarnation::directory::RaftDirectory;
use weft_incarnation::metadata::{Metadata, ReplyFuture};
use weft_proto::band::{Band, BandPurpose, ChunkSize, EpochGrant, Replacement};
use weft_proto::id::{DriveId, Epoch, VolumeId};
use weft_state::command::BandRequest;
use weft_state::command::ReplacementRequest;
use weft_state::{Command, Refusal, Reply};
use weft_volume::seams::Directory as _;
use weft_volume::testing::World;
use weft_volume::testing::cluster::seams;

/// Replies to the first request by suggesting one more drive. Records whether each request was patient.
#[derive(Default)]
struct SuggestsDrive(RefCell<Vec<bool>>);

impl Metadata for SuggestsDrive {
    fn grant_bands(&self, request: BandRequest) -> ReplyFuture<Vec<Band>> {
        self.0.borrow_mut().push(request.patient);
        let reply = match self.0.borrow().len() {
            1 => Err(Refusal::RegisterFirst {
                drives: [DriveId(7)].into(),
                are_needed: false,
            }
            .into()),
            _ => Ok(Vec::new()),
        };
        std::future::ready(reply).boxed_local()
    }

    fn propose(&self, _: Command) -> ReplyFuture<Reply> {
        unreachable!()
    }

    fn grant_replacement(&self, _: ReplacementRequest) -> ReplyFuture<Replacement> {
        unreachable!()
    }

    fn epoch_grant(&self, _: VolumeId) -> ReplyFuture<Option<EpochGrant>> {
        unreachable!()
    }

    fn bands(&self, _: VolumeId) -> ReplyFuture<Option<Vec<Band>>> {
        unreachable!()
    }
}

#[test]
fn skipping_an_optional_registration_does_not_narrow_later_bands() {
    let world = World::new(1);
    let process = world.incarnation();
    let service = Rc::new(SuggestsDrive::default());
    let directory = RaftDirectory::new(Rc::<SuggestsDrive>::clone(&service), seams(&world, process).0.env);
    for _ in 0..2 {
        let grant = directory.grant_bands(VolumeId(1), Epoch(1), ChunkSize::Mib1, 1, BandPurpose::User);
        world.block_on(process, grant).unwrap().unwrap();
    }
    assert_eq!(*service.0.borrow(), [true, false, true]);
}
