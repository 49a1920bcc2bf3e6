//! Properties that hold for all commands, tested with random ones.

mod duplicates;
mod history;
mod hostile;
mod model;
mod replicas;
mod steps;
