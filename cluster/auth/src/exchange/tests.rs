use super::*;

fn transaction() -> Transaction {
    Transaction {
        t_id: 0x107,
        hostnqn: "nqn.host".parse().unwrap(),
        subnqn: "nqn.subsystem".parse().unwrap(),
    }
}

fn keys(hash: Hash) -> Keys {
    Keys {
        host: ChapSecret::generate(hash),
        controller: Some(ChapSecret::generate(hash)),
    }
}

const PLAIN: Choice = Choice {
    hash: Hash::Sha256,
    group: Group::Null,
};

/// Returns the controller's verdict, and within it the host's.
fn run(choice: Choice, host: &Keys, accepted: &[Keys]) -> Result<Result<(), Failure>, Failure> {
    let (challenger, challenge) = Challenger::new(transaction(), choice);
    let (responder, reply) = Responder::new(&transaction(), &challenge, host).unwrap();
    Ok(responder.verify(&challenger.verify(&reply, accepted)?))
}

#[test]
fn responses_match_an_independent_computation() {
    // From Python's `hmac`, with the key 0..32, the challenge 32 × 0xc1 and the shared secret "shared".
    let transaction = transaction();
    let hex = |bytes: Vec<u8>| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    let response = |prover, transform: &str, key: Option<Vec<u8>>| {
        let secret = format!("DHHC-1:{transform}:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:")
            .parse()
            .unwrap();
        let (transaction, hash) = (&transaction, Hash::Sha256);
        hex(Session {
            transaction,
            hash,
            key,
        }
        .response(prover, &secret, &[0xc1; 32], 9))
    };
    assert_eq!(
        response(Prover::Host, "00", None),
        "e9e717065a676d7e61220072d2c97f87b2cef56b82face92b68eb0098788c17f"
    );
    assert_eq!(
        response(Prover::Controller, "03", Some(Hash::Sha256.digest(b"shared"))),
        "f787cb4ef06a757f42150fcff253747c0ea3ec234522b2032ab851fad8794697"
    );
}

#[test]
fn every_hash_and_group_accepts_the_right_secret_only() {
    for (group, hash) in Group::ALL.into_iter().zip(Hash::ALL.into_iter().cycle()) {
        let (choice, right) = (Choice { hash, group }, [keys(hash)]);
        assert_eq!(run(choice, &right[0], &right), Ok(Ok(())));
        assert_eq!(run(choice, &keys(hash), &right), Err(Failure::FAILED));
    }
}

#[test]
fn the_controller_secret_goes_with_the_host_secret_that_matched() {
    let accepted = [keys(Hash::Sha256), keys(Hash::Sha512)];
    assert_eq!(run(PLAIN, &accepted[0], &accepted), Ok(Ok(())));
    assert_eq!(run(PLAIN, &accepted[1], &accepted), Ok(Ok(())));
    let mut mixed = accepted[0].clone();
    mixed.controller = accepted[1].controller.clone();
    assert_eq!(run(PLAIN, &mixed, &accepted), Ok(Err(Failure::FAILED)));
    mixed.controller = None;
    assert_eq!(run(PLAIN, &mixed, &accepted), Ok(Ok(())));
    assert_eq!(run(PLAIN, &accepted[0], &[mixed]), Err(Failure::FAILED));
}

#[test]
fn a_replayed_reflected_or_stripped_message_fails() {
    let accepted = [keys(Hash::Sha256)];
    let begin = |choice| {
        let (challenger, challenge) = Challenger::new(transaction(), choice);
        let (responder, reply) = Responder::new(&transaction(), &challenge, &accepted[0]).unwrap();
        (challenger, challenge, responder, reply)
    };
    let (challenger, challenge, responder, mut reply) = begin(PLAIN);
    assert_eq!(begin(PLAIN).0.verify(&reply, &accepted), Err(Failure::FAILED));
    reply.challenge = Some(challenge.challenge);
    assert_eq!(
        challenger.verify(&reply, &accepted),
        Err(Failure::INCORRECT_PAYLOAD)
    );
    let unproven = Success1 {
        hl: 32,
        response: None,
    };
    assert_eq!(responder.verify(&unproven), Err(Failure::FAILED));
    let group = Group::Ffdhe2048;
    let (challenger, _, _, mut reply) = begin(Choice { group, ..PLAIN });
    reply.dh_value.clear();
    assert_eq!(
        challenger.verify(&reply, &accepted),
        Err(Failure::INCORRECT_PAYLOAD)
    );
}

#[test]
fn the_choice_never_falls_below_the_configured_group() {
    let secret = ChapSecret::generate(Hash::Sha384);
    let choose = |sc_c, hashes: &[u8], groups: &[u8]| {
        let (hashes, groups) = (hashes.to_vec(), groups.to_vec());
        let choice = Choice::new(&Negotiate { sc_c, hashes, groups }, &secret, Group::Ffdhe3072);
        choice.map(|choice| (choice.hash, choice.group))
    };
    assert_eq!(
        choose(0, &[1, 2, 3], &[0, 5, 2]),
        Ok((Hash::Sha384, Group::Ffdhe3072))
    );
    assert_eq!(
        choose(0, &[1, 3, 9], &[9, 4]),
        Ok((Hash::Sha512, Group::Ffdhe6144))
    );
    assert_eq!(choose(0, &[1], &[0, 1]), Err(Failure::GROUP_UNUSABLE));
    assert_eq!(choose(0, &[0], &[2]), Err(Failure::HASH_UNUSABLE));
    assert_eq!(choose(2, &[1], &[2]), Err(Failure::CONCATENATION_MISMATCH));
}
