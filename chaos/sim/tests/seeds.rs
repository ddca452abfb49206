//! The simulator itself: a seed is one history, and the bugs that are planted are found.

use weft_sim::{self as sim, Fault};

/// The digest stands for the order of all polls and the time of every answer.
#[test]
fn a_seed_is_replayed_poll_by_poll() {
    let runs = |seeds: std::ops::Range<u64>| -> Vec<_> {
        seeds
            .map(|seed| sim::run(seed, false))
            .map(|run| {
                (
                    run.digest,
                    run.events,
                    run.operations,
                    run.commands,
                    run.simulated,
                )
            })
            .collect()
    };
    let first = runs(0..12);
    assert_eq!(first, runs(0..12));
    let mut distinct = first.clone();
    distinct.sort_unstable();
    distinct.dedup();
    assert_eq!(distinct.len(), first.len(), "every seed is a history of its own");
}

#[test]
fn a_few_seeds_do_what_a_run_is_for_and_nothing_is_wrong() {
    let run = |seeds: std::ops::Range<u64>| {
        let mut coverage = sim::Coverage::default();
        let mut operations = 0;
        for seed in seeds {
            let outcome = sim::run(seed, false);
            assert_eq!(outcome.failures, Vec::<String>::new(), "seed {seed}");
            coverage.merge(&outcome.coverage);
            operations += outcome.operations;
        }
        (coverage, operations)
    };
    let ((mut coverage, mut operations), (more_coverage, more_operations)) = std::thread::scope(|scope| {
        let other = scope.spawn(|| run(150..200));
        (run(100..150), other.join().expect("no seed panics"))
    });
    coverage.merge(&more_coverage);
    operations += more_operations;
    assert!(coverage.faults() > 40, "{coverage}");
    assert!(operations > 10_000, "{operations} operations");
    let missing: Vec<Fault> = Fault::ALL
        .iter()
        .copied()
        .filter(|fault| coverage.times(*fault) == 0)
        .collect();
    assert_eq!(missing, [], "every kind of fault happens in a hundred seeds");
}

/// `cargo test --release -p weft-sim --features deliberate-bugs --test seeds`. All of them, over more seeds:
/// `sim --bug all`.
#[cfg(feature = "deliberate-bugs")]
#[test]
fn bugs_of_every_crate_are_found() {
    use weft_proto::deliberate::Bug;

    for bug in [
        Bug::AcknowledgeBeforeDurable,
        Bug::DropLastStripe,
        Bug::TrimInMemoryOnly,
        Bug::AnswerWithoutLease,
        Bug::ReuseEpoch,
        Bug::AbortDoesNotWait,
        Bug::DeleteDoesNotDrain,
    ] {
        let found = sim::hunt(bug, 0..400, false);
        assert!(found.is_some(), "{bug:?} was not found");
    }
}
