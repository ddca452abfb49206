use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::{PoolId, VolumeId};
use weft_proto::nqn::Nqn;

use crate::command::hosts::{Proof, ProofCommand, Secret, SecretChange, SecretCommand, Sighting};
use crate::command::security::{Grant, PublicKey, Role, SecurityCommand};
use crate::command::{NewPool, NewVolume};
use crate::health::{RaftView, Severity, assess};
use crate::hosts::CSI_PREFIX;
use crate::map::hosts::{Holder, Kind};
use crate::secrets::HOLDERS_MAX;
use crate::tests::random::Seeded;
use crate::tests::{Checked, new_volume};
use crate::{Command, Reply};

fn cluster() -> (Checked, VolumeId, VolumeId) {
    let mut cluster = Checked::secure();
    let [first, second] = ["a", "bb"].map(|name| cluster.volume(name));
    let pool = cluster.state.map.volumes[&first].pool;
    for name in ["csi", "other"] {
        add_operator(&mut cluster, name, pool);
    }
    (cluster, first, second)
}

fn add_operator(cluster: &mut Checked, name: &str, pool: PoolId) {
    let grant = Grant {
        holder: crate::command::security::Holder {
            key: PublicKey(vec![100 + name.len() as u8; 65]),
            certificate: None,
        },
        role: Role::VolumeOperator([pool].into()),
        lifetime_seconds: 100,
        renews: true,
        replicated: BTreeSet::new(),
        selector: None,
    };
    cluster.accept(Command::Security(SecurityCommand::AddCredential {
        name: name.to_owned(),
        grant,
    }));
}

/// Returns a new pool and a volume in it.
fn other_pool(cluster: &mut Checked) -> (PoolId, VolumeId) {
    let known = cluster.state.map.pools.values().next().unwrap();
    let new = NewPool {
        name: "other".to_owned(),
        geometry: known.geometry,
        domain: known.domain,
        classes: known.classes.clone(),
    };
    let Reply::Pool(pool) = cluster.accept(Command::CreatePool(new)) else {
        panic!("no pool")
    };
    let Reply::Volume(volume) = cluster.accept(Command::CreateVolume(NewVolume {
        pool,
        ..new_volume("foreign")
    })) else {
        panic!("no volume")
    };
    (pool, volume)
}

fn revoke(name: &str) -> Command {
    Command::Security(SecurityCommand::RevokeCredential {
        name: name.to_owned(),
    })
}

fn change(change: SecretChange) -> Command {
    Command::Secret(SecretCommand {
        holder: Holder::Host(host()),
        change,
    })
}

fn seen(cluster: &Checked, address: &str) -> Command {
    let withdrawn_at = cluster.state.map.secrets[&Holder::Host(host())].withdrawn_at;
    ProofCommand::Seen(vec![Sighting {
        host: host(),
        address: address.parse().unwrap(),
        withdrawn_at,
    }])
    .into()
}

fn host() -> Nqn {
    "nqn.2026-01.org.example:h".parse().unwrap()
}

fn secret(name: &str) -> Proof {
    Proof::Secret(Secret::new(format!("DHHC-1:01:{name}:")))
}

fn from(address: &str) -> Proof {
    Proof::From([address.parse().unwrap()].into())
}

fn attach(volume: VolumeId, proof: Proof, operator: Option<&str>) -> Command {
    let operator = operator.map(str::to_owned);
    ProofCommand::Attach {
        volume,
        snapshot: None,
        host: host(),
        proof,
        operator,
        shared: Some(true),
    }
    .into()
}

fn secure(proof: Proof) -> Command {
    ProofCommand::Secure { host: host(), proof }.into()
}

fn detach(volume: VolumeId) -> Command {
    Command::DisallowHost { volume, host: host() }
}

fn current(cluster: &Checked) -> Option<Proof> {
    let held = cluster.state.secrets.get(&Holder::Host(host()))?;
    held.current.get(&Kind::Host).cloned().map(Proof::Secret)
}

fn admits(cluster: &Checked, address: &str) -> bool {
    cluster
        .state
        .map
        .host_record(&host())
        .admits(address.parse().unwrap())
}

fn severity(cluster: &Checked, code: &str) -> Option<Severity> {
    let health = assess(&cluster.state, &BTreeMap::new(), &RaftView::default(), 0);
    health
        .checks
        .iter()
        .find(|check| check.code == code)
        .map(|check| check.severity)
}

#[test]
fn a_new_host_gets_its_secret_once_and_keeps_it_for_further_volumes() {
    let (mut cluster, first, second) = cluster();
    cluster.accept(attach(first, secret("one"), None));
    assert_eq!(
        cluster.accept(attach(first, secret("two"), None)),
        Reply::Unchanged
    );
    for proof in [secret("two"), from("10.0.0.1"), Proof::Declined] {
        cluster.accept(attach(second, proof, None));
        assert_eq!(current(&cluster), Some(secret("one")));
        assert!(admits(&cluster, "10.0.0.2"));
    }
    assert_eq!(severity(&cluster, "host_without_secret"), None);
    // The host has stored the secret.
    cluster.accept(Command::Batch(vec![detach(first), detach(second)]));
    cluster.accept(attach(first, secret("three"), None));
    assert_eq!(current(&cluster), Some(secret("one")));
    // Its kernel turns out to have no authentication.
    cluster.accept(attach(first, from("10.0.0.1"), None));
    assert!(current(&cluster).is_none() && admits(&cluster, "10.0.0.1") && !admits(&cluster, "10.0.0.2"));
}

#[test]
fn a_host_in_use_gets_a_proof_only_when_it_is_secured_and_health_warns_until_then() {
    let (mut cluster, first, second) = cluster();
    cluster.accept(Command::AllowHost {
        volume: first,
        host: host(),
        shared: None,
    });
    for volume in [first, second] {
        for proof in [secret("one"), from("10.0.0.1")] {
            cluster.accept(attach(volume, proof, None));
            assert!(cluster.state.map.lacks_proof(&host()));
        }
    }
    assert_eq!(severity(&cluster, "host_without_secret"), Some(Severity::Warning));
    cluster.accept(secure(Proof::Declined));
    assert_eq!(severity(&cluster, "host_without_secret"), Some(Severity::Note));
    cluster.accept(secure(secret("one")));
    assert_eq!(current(&cluster), Some(secret("one")));
    assert_eq!(severity(&cluster, "host_without_secret"), None);
}

#[test]
fn a_volume_operator_reads_and_changes_only_the_proofs_of_its_own_hosts() {
    let (mut cluster, first, second) = cluster();
    let readable = |cluster: &Checked, volume, name| cluster.state.secrets_of_hosts(volume, name).len();
    cluster.accept(attach(first, secret("own"), Some("csi")));
    cluster.accept(attach(second, Proof::Declined, Some("other")));
    assert_eq!(current(&cluster), Some(secret("own")));
    assert_eq!(
        [Some("csi"), Some("other"), None].map(|name| readable(&cluster, second, name)),
        [1, 0, 1]
    );
    // The proof goes with the last volume, and the next creator's is another.
    cluster.accept(Command::Batch(vec![detach(first), detach(second)]));
    assert!(cluster.state.map.hosts.is_empty() && current(&cluster).is_none());
    cluster.accept(attach(first, secret("administrator"), None));
    cluster.accept(detach(first));
    for proof in [secret("taken"), from("10.0.0.1"), Proof::Declined] {
        cluster.accept(attach(first, proof, Some("csi")));
        assert_eq!(current(&cluster), Some(secret("administrator")));
        assert_eq!(readable(&cluster, first, Some("csi")), 0);
    }
}

#[test]
fn what_an_operator_knows_of_a_host_never_opens_a_volume_of_another_pool() {
    let (mut cluster, own, _) = cluster();
    let (pool, foreign) = other_pool(&mut cluster);
    let is_kept_out = |cluster: &mut Checked| {
        for proof in [secret("x"), from("10.0.0.1")] {
            cluster.refuse(attach(foreign, proof, None));
        }
        cluster.refuse(attach(foreign, secret("x"), Some("tenant")));
    };
    add_operator(&mut cluster, "tenant", pool);
    cluster.accept(attach(own, Proof::Declined, Some("csi")));
    is_kept_out(&mut cluster);
    cluster.accept(detach(own));
    cluster.accept(attach(own, secret("known"), Some("csi")));
    cluster.accept(secure(secret("new")));
    assert!(cluster.state.secrets_of_hosts(own, Some("csi")).is_empty());
    is_kept_out(&mut cluster);
    cluster.accept(change(SecretChange::CancelRotation));
    is_kept_out(&mut cluster);
    cluster.accept(secure(secret("new")));
    cluster.accept(change(SecretChange::FinishRotation));
    cluster.accept(attach(foreign, secret("x"), None));
}

#[test]
fn a_revoked_creator_exposes_its_secrets_and_its_name_inherits_nothing() {
    let (mut cluster, own, _) = cluster();
    let (pool, foreign) = other_pool(&mut cluster);
    cluster.accept(attach(own, secret("known"), Some("csi")));
    cluster.accept(revoke("csi"));
    assert_eq!(severity(&cluster, "secret_exposed"), Some(Severity::Warning));
    add_operator(&mut cluster, "csi", pool);
    cluster.refuse(attach(foreign, secret("x"), Some("csi")));
    assert!(cluster.state.secrets_of_hosts(own, Some("csi")).is_empty());
}

#[test]
fn a_kubernetes_node_passes_to_the_next_credential_of_its_driver() {
    let (mut cluster, volume, _) = cluster();
    let (pool, _) = other_pool(&mut cluster);
    add_operator(&mut cluster, "tenant", pool);
    let host = format!("{CSI_PREFIX}n1")
        .parse::<Nqn>()
        .unwrap()
        .with_key(b"key", "")
        .unwrap()
        .public();
    let operator = Some("csi".to_owned());
    cluster.accept(
        ProofCommand::Attach {
            volume,
            snapshot: None,
            host,
            proof: secret("s"),
            operator,
            shared: Some(true),
        }
        .into(),
    );
    cluster.accept(revoke("csi"));
    let readable = ["other", "tenant"].map(|name| cluster.state.secrets_of_hosts(volume, Some(name)).len());
    assert_eq!((readable, severity(&cluster, "secret_exposed")), ([1, 0], None));
}

#[test]
fn hosts_with_issued_secrets_do_not_count_against_the_limit() {
    let (mut cluster, volume, _) = cluster();
    for number in 0..=HOLDERS_MAX {
        let host: Nqn = format!("nqn.2026-01.org.example:h{number}").parse().unwrap();
        let attach = ProofCommand::Attach {
            volume,
            snapshot: None,
            host: host.clone(),
            proof: secret("s"),
            operator: None,
            shared: Some(true),
        };
        for command in [attach.into(), Command::DisallowHost { volume, host }] {
            cluster.state.apply(command).accepted().unwrap();
        }
    }
    assert_eq!(cluster.state.secrets.len(), HOLDERS_MAX + 1);
}

#[test]
fn a_host_whose_secret_was_lost_is_readmitted_from_where_it_has_proved_that_secret() {
    let (mut cluster, volume, _) = cluster();
    cluster.accept(attach(volume, secret("one"), None));
    assert_eq!(cluster.accept(ProofCommand::Readmit.into()), Reply::Unchanged);
    // A thief's address goes with the secret, also if an agent reports it late.
    let thief = seen(&cluster, "10.0.0.2");
    cluster.accept(thief.clone());
    cluster.accept(secure(secret("two")));
    cluster.accept(change(SecretChange::FinishRotation));
    cluster.accept(thief);
    cluster.accept(seen(&cluster, "10.0.0.1"));
    let holder = Holder::Host(host());
    let required = cluster.state.map.secrets[&holder].required.clone();
    cluster.state.drop_secrets(&holder);
    cluster.state.restore_requirements([(holder, required)].into());
    cluster.state.map_changed();
    assert!(cluster.state.map.can_readmit(&host()));
    cluster.accept(ProofCommand::Readmit.into());
    assert_eq!(severity(&cluster, "host_readmitted"), Some(Severity::Warning));
    assert!(
        !cluster.state.map.has_secrets(&host())
            && admits(&cluster, "10.0.0.1")
            && !admits(&cluster, "10.0.0.2")
    );
}

#[test]
fn the_removal_of_a_node_asks_for_new_secrets_until_they_are_rotated() {
    let (mut cluster, volume, _) = cluster();
    cluster.accept(attach(volume, secret("one"), None));
    cluster.state.expose_secrets();
    cluster.state.map_changed();
    cluster.accept(secure(secret("two")));
    assert_eq!(severity(&cluster, "secret_exposed"), Some(Severity::Warning));
    cluster.accept(change(SecretChange::FinishRotation));
    assert_eq!(severity(&cluster, "secret_exposed"), None);
    assert_eq!(current(&cluster), Some(secret("two")));
}

/// A host that could connect to one volume still can after any attach to another, and no attach takes its proof away.
#[test]
fn no_attach_locks_a_host_out_of_its_other_volumes_or_opens_them() {
    let proofs = [
        secret("one"),
        secret("two"),
        from("10.0.0.1"),
        from("10.0.1.0/24"),
        Proof::Declined,
    ];
    for seed in 0..60 {
        let (mut cluster, first, second) = cluster();
        let mut random = Seeded(seed);
        let mut below = |bound: usize| random.next() as usize % bound;
        for _ in 0..12 {
            let (volume, other) = [(first, second), (second, first)][below(2)];
            if below(3) == 0 {
                cluster.apply(detach(volume));
                continue;
            }
            let view = |cluster: &Checked| {
                let admitted = ["10.0.0.1", "10.0.1.1"].map(|address| admits(cluster, address));
                (current(cluster), admitted, cluster.state.map.lacks_proof(&host()))
            };
            let before = view(&cluster);
            let operator = [None, Some("csi"), Some("other")][below(3)];
            cluster.apply(attach(volume, proofs[below(proofs.len())].clone(), operator));
            if cluster.state.map.volumes[&other].allowed_hosts.contains(&host()) {
                let after = view(&cluster);
                assert_eq!((&before.0, before.2), (&after.0, after.2), "seed {seed}");
                assert!(
                    before.1.iter().zip(after.1).all(|(was, is)| is || !was),
                    "seed {seed}"
                );
            }
        }
    }
}
