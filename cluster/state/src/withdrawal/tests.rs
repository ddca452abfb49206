use weft_proto::id::{IncarnationId, MapVersion, NodeId, VolumeId};
use weft_proto::nqn::Nqn;

use crate::command::hosts::{Secret, SecretChange, SecretCommand, SecretSet};
use crate::map::hosts::{Holder, Kind};
use crate::tests::Checked;
use crate::{Command, Refusal, Reply};

fn host() -> Nqn {
    "nqn.2026-11.org.example:host".parse().unwrap()
}

fn attached() -> (Checked, VolumeId) {
    let (mut cluster, volume, _) = Checked::serving();
    cluster.accept(Command::AllowHost {
        volume,
        host: host(),
        shared: None,
    });
    (cluster, volume)
}

/// Returns the version of the map with the detach.
fn detach(cluster: &mut Checked, volume: VolumeId) -> MapVersion {
    cluster.accept(Command::AllowHost {
        volume,
        host: host(),
        shared: None,
    });
    cluster.accept(Command::DisallowHost { volume, host: host() });
    cluster.state.map.version
}

fn confirm(cluster: &mut Checked, volume: VolumeId, version: MapVersion) -> Reply {
    let epoch = cluster.state.map.volumes[&volume].epoch;
    cluster.apply(Command::ConfirmWithdrawal {
        volume,
        epoch,
        version,
    })
}

#[test]
fn a_confirmation_covers_no_later_detach() {
    let (mut cluster, volume) = attached();
    let versions = [(); 2].map(|()| detach(&mut cluster, volume));
    let confirmed =
        |cluster: &Checked| versions.map(|version| cluster.state.map.volumes[&volume].has_withdrawn(version));
    assert_eq!(confirmed(&cluster), [false, false]);
    confirm(&mut cluster, volume, versions[0]);
    assert_eq!(confirmed(&cluster), [true, false]);
    confirm(&mut cluster, volume, versions[1]);
    assert_eq!(cluster.state.map.volumes[&volume].withdrawal, None);
    assert_eq!(confirm(&mut cluster, volume, versions[0]), Reply::Unchanged);
}

#[test]
fn a_successor_cannot_confirm_while_the_former_owner_may_write() {
    let (mut cluster, volume) = attached();
    let version = detach(&mut cluster, volume);
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(1),
    });
    cluster.begin(volume, 2).unwrap();
    assert_eq!(
        confirm(&mut cluster, volume, version),
        Reply::Refused(Refusal::WrongPhase(volume))
    );
    cluster.start(NodeId(1));
    assert_eq!(confirm(&mut cluster, volume, version), Reply::Applied);
}

#[test]
fn only_a_secret_that_becomes_invalid_is_withdrawn() {
    let secret = |text: &str| SecretSet::from([(Kind::Host, Secret::new(format!("DHHC-1:00:{text}:")))]);
    let set = |text| SecretChange::Set {
        secrets: secret(text),
        replace: true,
        dh_group: None,
    };
    let (mut cluster, volume) = attached();
    for (change, is_withdrawal) in [
        (set("a"), false),
        (SecretChange::Rotate(secret("b")), false),
        (SecretChange::FinishRotation, true),
        (SecretChange::Rotate(secret("c")), false),
        (SecretChange::CancelRotation, true),
        (set("d"), true),
        (SecretChange::Remove([Kind::Host].into()), false),
    ] {
        let holder = Holder::Host(host());
        cluster.accept(Command::Secret(SecretCommand {
            holder: holder.clone(),
            change: change.clone(),
        }));
        let map = &cluster.state.map;
        let version = map.version;
        let withdrawn_at = map.secrets.get(&holder).and_then(|status| status.withdrawn_at);
        assert_eq!(withdrawn_at == Some(version), is_withdrawal, "{change:?}");
        assert_eq!(
            map.volumes[&volume].withdrawal.is_some(),
            is_withdrawal,
            "{change:?}"
        );
        confirm(&mut cluster, volume, version);
    }
}
