//! The fuzzer's inputs of level 3.

use weft_proto::band::GrantMark;
use weft_proto::id::{DriveId, IncarnationId, NodeId, VolumeId};
use weft_state::Command;
use weft_state::command::DriveCommand;
use weft_state::recovery::RecoveryCommand;
use weft_state::salvage::SalvageCommand;

/// The commands of level 3 that a running cluster accepts, for the fuzzer's cluster.
pub(super) fn commands() -> Vec<Command> {
    let (drive, volume, by) = (DriveId(3), VolumeId(1), IncarnationId(3));
    let on_drives = [
        DriveCommand::Claim {
            drive,
            from: NodeId(3),
            by,
        },
        DriveCommand::Release {
            drive,
            failed: true,
            by,
        },
        DriveCommand::Grow { drive, end_mib: 4000 },
        DriveCommand::RecordWriteMark { drive, mark: 2 },
        DriveCommand::SetOutdated { drive, at: 100 },
        DriveCommand::CheckRecovery {
            volume,
            unread: [drive].into(),
        },
    ];
    let mark = GrantMark {
        generation: 0,
        serial: 9,
    };
    let others = [
        Command::RenameVolume {
            volume,
            name: "renamed".into(),
        },
        Command::Recovery(RecoveryCommand::CheckMarks([(drive, mark)].into())),
        Command::Salvage(SalvageCommand::Preview { volume, number: 1 }),
        Command::Salvage(SalvageCommand::Start {
            volume,
            number: 1,
            drives: [drive].into(),
            recovers: None,
            powered_off: None,
        }),
    ];
    on_drives.into_iter().map(Command::Drive).chain(others).collect()
}
