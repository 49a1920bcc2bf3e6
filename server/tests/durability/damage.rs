//! Damages one file of a stopped member, and starts the member. It must serve exactly what it had
//! acknowledged, or exit with the file's name and a remedy.
//!
//! Each round takes the next combination of a phase in a store's life, a kind of file and a kind of
//! damage, in random order. The long test runs 60 rounds, or 1,000 with `TENURE_LONG=1`.
//! `TENURE_SEED` repeats the random choices of a run, but not the files that the server writes.

mod image;
mod phases;

use std::collections::BTreeMap;
use std::path::Path;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use tenure_harness::{Server, eventually};

use super::kill::TIMEOUT;
use image::{Damage, Image};
use phases::{Phase, State};

/// A stopped member, with its files and what it has acknowledged.
struct Sample {
    phase: Phase,
    server: Server,
    image: Image,
    acknowledged: State,
}

#[test]
fn damage_after_a_reclaim_is_never_silent() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut sample = Sample::take(Phase::Reclaimed, &mut rng);

    for (kind, damage) in [
        ("state/state-#/#.jnl", Damage::FlipEarly),
        ("state/state-#/#.jnl", Damage::Truncate),
        ("state/state-#/keyspaces/1/current", Damage::Delete),
        ("state/state-#/keyspaces/2/tables/#", Damage::Flip),
        ("wal/#.wal", Damage::Truncate),
        ("IDENTITY", Damage::Flip),
    ] {
        sample.check(kind, damage, &mut rng).unwrap_or_else(|fault| panic!("{fault}"));
    }
}

#[test]
#[ignore = "takes too long for the default run"]
fn damage_in_any_phase_is_never_silent() {
    let seed = tenure_harness::seed();
    let rounds = if tenure_harness::long() { 1_000 } else { 60 };
    eprintln!("TENURE_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);

    let mut outcomes = BTreeMap::<_, usize>::new();
    let mut faults = Vec::new();
    for phase in Phase::ALL {
        let mut sample = Sample::take(phase, &mut rng);
        let kinds = sample.image.kinds();
        let mut cases: Vec<_> =
            kinds.iter().flat_map(|kind| Damage::ALL.map(|damage| (kind, damage))).collect();
        cases.shuffle(&mut rng);

        for (kind, damage) in cases.into_iter().cycle().take(rounds / Phase::ALL.len()) {
            match sample.check(kind, damage, &mut rng) {
                Ok(outcome) => *outcomes.entry(outcome).or_default() += 1,
                Err(fault) => faults.push(fault),
            }
        }
    }

    eprintln!("{outcomes:?}");
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}

impl Sample {
    /// Brings a member into `phase` and stops or kills it. Checks that it starts without damage.
    fn take(phase: Phase, rng: &mut StdRng) -> Sample {
        let (mut server, acknowledged) = phase.reach();
        [Server::stop, Server::kill].choose(rng).unwrap()(&mut server);
        let image = Image::read(&server.launch.data_dir);

        server.restart();
        assert!(State::read(&server) == acknowledged, "{phase:?}: the data differs without damage");
        assert!(!server.latest_log().contains("is damaged"), "{phase:?}: {}", server.latest_log());
        server.kill();
        Sample { phase, server, image, acknowledged }
    }

    /// Starts the member with one damaged file. Returns how it reacted, or a description of its fault.
    fn check(&mut self, kind: &str, damage: Damage, rng: &mut StdRng) -> Result<&'static str, String> {
        let (file, change) = self.image.write_damaged(&self.server.launch.data_dir, kind, damage, rng);

        // A refused start must not remove the evidence for the next one.
        let outcome = match self.start(&file) {
            Ok("refused") => self.start(&file),
            outcome => outcome,
        };
        outcome.map_err(|fault| format!("{:?}, {} {change}: {fault}", self.phase, file.display()))
    }

    fn start(&mut self, file: &Path) -> Result<&'static str, String> {
        let server = &mut self.server;
        server.spawn();
        eventually(&format!("a start or an exit with {} damaged", file.display()), TIMEOUT, || {
            (!server.is_running() || server.latest_log().contains("ready to serve")).then_some(())
        });

        if server.is_running() {
            let served = State::read(server);
            server.kill();
            if served != self.acknowledged {
                return Err(format!("the member serves {served}, but acknowledged {}", self.acknowledged));
            }
            return Ok(if server.latest_log().contains("rebuild it") { "rebuilt" } else { "served" });
        }

        let code = server.wait_for_exit();
        let log = server.latest_log();
        let message = log.lines().last().unwrap_or_default();
        let has_remedy =
            ["restore a backup", "replace this member"].iter().any(|remedy| message.contains(remedy));
        if code == Some(1) && names(message, file) && has_remedy {
            Ok("refused")
        } else {
            Err(format!("the member exits with {code:?}: {message}"))
        }
    }
}

/// Returns whether `message` names `file`. The number of a deleted log or journal is unknown.
fn names(message: &str, file: &Path) -> bool {
    let pattern = file.extension().map(|extension| format!("*.{}", extension.display()));
    let name = if file.ends_with("CURRENT") { "CURRENT" } else { file.to_str().unwrap() };
    message.contains(name) || pattern.is_some_and(|pattern| message.contains(&pattern))
}
