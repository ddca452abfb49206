//! Tests of the trust list and of the roles' rights.

use std::collections::{BTreeMap, BTreeSet};

use weft_message::assert_says;
use weft_proto::id::{DriveId, Epoch, IncarnationId, NodeId, PoolId, VolumeId};

use crate::command::NewNode;
use crate::command::security::{
    Authority, AuthorityKey, Certificate, Grant, Holder, PublicKey, Role, SecurityCommand, Subject,
};
use crate::health::{RaftView, assess};
use crate::map::DriveState;
use crate::map::security::Phase;
use crate::tests::{Checked, geometry, new_node, new_volume};
use crate::{Command, Level, Refusal, Reply};

fn key(byte: u8) -> PublicKey {
    PublicKey(vec![byte; 65])
}

fn authority(number: u32) -> (Authority, AuthorityKey) {
    let authority = Authority {
        number,
        certificate: vec![number as u8],
        cross_certificates: Vec::new(),
        is_exposed: false,
    };
    (authority, AuthorityKey(b"secret".to_vec()))
}

fn enable(administrator: u8) -> SecurityCommand {
    SecurityCommand::Enable {
        authority: authority(1),
        administrator: ("admin".into(), key(administrator)),
        lifetime_seconds: 300,
        first_node: None,
    }
}

impl Checked {
    fn change(&mut self, command: SecurityCommand) -> Result<Reply, Refusal> {
        self.apply(Command::Security(command)).accepted()
    }

    /// Three nodes that require certificates.
    pub(crate) fn secure() -> Self {
        let mut cluster = Self::cluster(3, 256, geometry(1, 1));
        cluster.change(enable(100)).unwrap();
        for index in 1..=3 {
            let (node, key) = (NodeId(index), key(index as u8));
            cluster.change(SecurityCommand::Enroll { node, key }).unwrap();
        }
        for phase in [Phase::Enrolling, Phase::Checking, Phase::Switching] {
            for node in (1..=3).map(NodeId) {
                assert_eq!(cluster.state.map.security.phase, phase);
                cluster.change(SecurityCommand::Confirm { node, phase }).unwrap();
            }
        }
        assert_eq!(cluster.state.map.security.phase, Phase::Required);
        cluster
    }

    fn add_token(&mut self, byte: u8) -> PublicKey {
        let (id, key) = (format!("t{byte}"), PublicKey(vec![byte; 32]));
        self.change(SecurityCommand::AddToken {
            id,
            key: key.clone(),
            expires_at: 100,
        })
        .unwrap();
        key
    }

    fn join(&mut self, token: &PublicKey, node: u32, own: u8, now: u64) -> Result<Reply, Refusal> {
        let node = NewNode {
            data_dir: own.into(),
            ..new_node(node)
        };
        self.change(SecurityCommand::Join {
            token: token.clone(),
            node,
            key: key(own),
            now,
        })
    }

    pub(crate) fn certify_admin(&mut self, authority: u32, expires_at: u64) -> Result<Reply, Refusal> {
        self.change(SecurityCommand::Certify {
            subject: Subject::Credential("admin".into()),
            key: key(100),
            certificate: Certificate {
                has_ended: false,
                der: Vec::new(),
                authority,
                issued_at: 0,
                expires_at,
            },
        })
    }

    fn rotate(&mut self, number: u32, now: u64) -> Result<Reply, Refusal> {
        self.change(SecurityCommand::Rotate {
            authority: authority(number),
            now,
        })
    }

    fn has_check(&self, code: &str, now: u64) -> bool {
        let health = assess(&self.state, &BTreeMap::new(), &RaftView::default(), now);
        health.checks.iter().any(|check| check.code == code)
    }
}

#[test]
fn enabling_waits_for_every_node_and_cannot_be_taken_over_once_it_is_done() {
    let mut early = Checked::cluster_at(Level::RECOVERY, 2, 256, geometry(1, 1));
    assert!(matches!(
        early.change(enable(100)),
        Err(Refusal::NeedsLevel { .. })
    ));
    let mut cluster = Checked::cluster(2, 256, geometry(1, 1));
    assert!(!cluster.has_check("cluster_open", 0));
    cluster.state.map.nodes.get_mut(&NodeId(2)).unwrap().nvme_address = "192.0.2.2:4420".into();
    assert!(cluster.has_check("cluster_open", 0));
    cluster.change(enable(100)).unwrap();
    let (node, phase) = (NodeId(1), Phase::Enrolling);
    assert_eq!(
        cluster.change(SecurityCommand::Confirm { node, phase }),
        Ok(Reply::Unchanged)
    );
    cluster
        .change(SecurityCommand::Enroll { node, key: key(1) })
        .unwrap();
    cluster
        .change(SecurityCommand::Enroll { node, key: key(9) })
        .unwrap_err();
    cluster.change(SecurityCommand::Confirm { node, phase }).unwrap();
    assert!(cluster.has_check("security_unfinished", 0) && cluster.state.map.security.phase == phase);
    cluster.add_token(1);
    cluster.change(enable(101)).unwrap();
    let trust = &cluster.state.security.trust;
    assert!(trust.credentials["admin"].holder.key == key(101) && trust.tokens.is_empty());

    let mut secure = Checked::secure();
    secure.change(enable(101)).unwrap_err();
    secure.refuse(Command::AddNode(new_node(4)));
    assert!(!format!("{:?}{:?}", secure.state, enable(1)).contains("115, 101, 99"));
}

#[test]
fn a_token_admits_one_node_until_it_expires() {
    let mut cluster = Checked::secure();
    let token = cluster.add_token(1);
    cluster.join(&token, 4, 4, 100).unwrap_err();
    cluster.join(&PublicKey(vec![2; 32]), 4, 4, 99).unwrap_err();
    assert!(matches!(
        cluster.join(&token, 1, 4, 99),
        Err(Refusal::NameTaken(_))
    ));
    for _ in ["once", "repeated"] {
        assert_eq!(cluster.join(&token, 4, 4, 99), Ok(Reply::Node(NodeId(4))));
    }
    cluster.join(&token, 4, 5, 99).unwrap_err();
    cluster.join(&token, 5, 4, 99).unwrap_err();
    assert!(!cluster.state.security.trust.authorities[0].is_exposed);

    // A server that has lost its data directory.
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(1),
    });
    let token = cluster.add_token(2);
    assert_eq!(cluster.join(&token, 1, 6, 99), Ok(Reply::Node(NodeId(1))));
    let trust = &cluster.state.security.trust;
    assert!(trust.nodes[&NodeId(1)].key == key(6) && trust.authorities[0].is_exposed);
}

#[test]
fn an_authority_is_dropped_only_when_nobody_depends_on_it() {
    let mut cluster = Checked::secure();
    cluster.certify_admin(1, 300).unwrap();
    assert!(!cluster.has_check("credential_expiring", 199) && cluster.has_check("credential_expiring", 201));
    cluster
        .change(SecurityCommand::RevokeNode(NodeId(3)))
        .unwrap_err();
    for number in 2..=8 {
        cluster.rotate(number, 0).unwrap();
    }
    cluster.certify_admin(7, 300).unwrap_err();
    cluster.accept(Command::RemoveNode { node: NodeId(3) });
    cluster.change(SecurityCommand::RevokeNode(NodeId(3))).unwrap();
    assert_says!(cluster.rotate(9, 0).unwrap_err(), "credential `admin`");
    assert!(cluster.has_check("authority_exposed", 0));
    cluster.certify_admin(8, 300).unwrap();
    cluster.change(SecurityCommand::ConfirmPrograms).unwrap();
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(1),
    });
    assert_says!(cluster.rotate(9, 0).unwrap_err(), "is down");
    cluster.start(NodeId(1));
    cluster.rotate(9, 0).unwrap();
    assert!(cluster.state.security.keys.keys().copied().eq(2..=9));
    assert_eq!(cluster.state.security.trust.nodes_due(0).count(), 2);
}

#[test]
fn from_level_7_on_an_authority_is_dropped_only_when_programs_have_a_newer_one() {
    let mut cluster = Checked::secure();
    let mut refused = Vec::new();
    for number in 2..=17 {
        if let Err(refusal) = cluster.rotate(number, 0) {
            assert_says!(refusal, "--programs-updated");
            refused.push(number);
            cluster.change(SecurityCommand::ConfirmPrograms).unwrap();
            cluster.rotate(number, 0).unwrap();
        }
    }
    assert_eq!(refused, [9, 16]);
}

#[test]
fn a_node_acts_only_for_itself_and_an_operator_only_in_its_pools() {
    let (mut cluster, volume, band) = Checked::serving();
    let publish = |cluster: &Checked, epoch| Command::PublishRoot {
        update: weft_proto::band::RootUpdate {
            epoch: Epoch(epoch),
            ..cluster.root(volume, band.id, &[])
        },
    };
    let of_node_1 = [
        publish(&cluster, 1),
        // An epoch that may begin before the command is applied.
        publish(&cluster, 2),
        Command::RequestMove { volume, to: None },
        Command::SetDriveState {
            drive: DriveId(1),
            state: DriveState::Failed,
        },
        Command::RecordRegistrations {
            incarnation: IncarnationId(1),
            drives: BTreeSet::new(),
        },
        Command::UpdateNode {
            node: NodeId(1),
            update: new_node(1),
        },
    ];
    let map = &cluster.state.map;
    for command in of_node_1 {
        assert!(
            map.node_may(NodeId(1), &command) && !map.node_may(NodeId(2), &command),
            "{command:?}"
        );
    }
    assert!(!map.node_may(
        NodeId(1),
        &Command::UpdateNode {
            node: NodeId(1),
            update: new_node(7)
        }
    ));
    assert!(!map.role_may(&Role::Administrator, &publish(&cluster, 1)));
    assert!(!map.role_may(&Role::Administrator, &Command::Security(enable(1))));
    assert!(!Command::Batch(vec![Command::Security(enable(1))]).is_open_to_all());

    let [own, other] = [1, 2].map(|pool| Role::VolumeOperator([PoolId(pool)].into()));
    let mut create = new_volume("new");
    let id = map.cluster.as_ref().unwrap().id;
    create.subnqn = format!("nqn.2026-11.io.weft:{id}:volume:new").parse().unwrap();
    for command in [
        Command::DeleteVolume { volume },
        Command::CreateVolume(create.clone()),
    ] {
        assert!(
            map.role_may(&own, &command) && !map.role_may(&other, &command),
            "{command:?}"
        );
    }
    create.subnqn = format!("nqn.2026-11.io.weft:{id}:volume:volume:new")
        .parse()
        .unwrap();
    let future = Command::DeleteVolume { volume: VolumeId(2) };
    for command in [
        Command::CreateVolume(create),
        future,
        Command::SetVoters { voters: 1 },
    ] {
        assert!(!map.role_may(&own, &command), "{command:?}");
    }
    cluster.volume("second");
    assert_eq!(cluster.state.map.clone().as_seen_by(&own).volumes.len(), 2);
    assert!(cluster.state.map.as_seen_by(&other).volumes.is_empty());
}

/// `Checked` asserts the invariants after each command, and that a refusal has changed nothing.
#[test]
fn any_order_of_commands_and_removals_keeps_the_trust_list_usable() {
    let mut secured = 0;
    for seed in 1..=40_u64 {
        let mut cluster = Checked::cluster(3, 64, geometry(1, 1));
        let mut random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut draw = |bound: u8| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            ((random >> 33) % u64::from(bound)) as u8
        };
        for _ in 0..300 {
            let (trust, byte) = (&cluster.state.security.trust, draw(4) + 1);
            let (node, name, phase) = (NodeId(byte.into()), format!("c{byte}"), trust.phase);
            let next = trust.authority().map_or(1, |authority| authority.number + 1);
            let (token, own) = (PublicKey(vec![byte; 32]), key(byte + 4 * (draw(8) / 7)));
            let command = match draw(24) {
                0 => enable(100 + byte),
                1..5 => SecurityCommand::Enroll { node, key: own },
                5..15 => SecurityCommand::Confirm { node, phase },
                15 => SecurityCommand::AddToken {
                    id: name,
                    key: token,
                    expires_at: 100,
                },
                16 => SecurityCommand::Join {
                    token,
                    node: new_node(node.0),
                    key: own,
                    now: draw(120).into(),
                },
                17 => SecurityCommand::RevokeNode(node),
                18 => SecurityCommand::Rotate {
                    authority: authority(next),
                    now: 0,
                },
                19 => SecurityCommand::RevokeCredential {
                    name: if byte < 3 { "admin".into() } else { name },
                },
                20 => {
                    let grant = Grant {
                        holder: Holder {
                            key: own,
                            certificate: None,
                        },
                        role: if draw(2) == 0 {
                            Role::Administrator
                        } else {
                            Role::ReadOnly
                        },
                        lifetime_seconds: 300,
                        renews: true,
                        replicated: Default::default(),
                        selector: None,
                    };
                    SecurityCommand::AddCredential { name, grant }
                }
                21 if byte > 2 => {
                    cluster.apply(Command::RemoveNode { node });
                    continue;
                }
                _ => SecurityCommand::RemoveTokens([name].into()),
            };
            let _ = cluster.change(command);
            assert!(cluster.state.map.security.phase >= phase, "seed {seed}");
        }
        secured += u32::from(cluster.state.map.security.phase == Phase::Required);
    }
    assert!(secured >= 10, "only {secured} runs have reached the last phase");
}
