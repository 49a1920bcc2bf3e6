//! Flags of the commands that compare two servers: the servers, and the output format.

use clap::Args;

use crate::command::Command;
use crate::comparison::Comparison;
use crate::report;

#[derive(Args)]
pub(crate) struct SideFlags {
    /// Command line of server A, the baseline
    #[arg(long)]
    a: Command,

    /// Command line of server B; if omitted, only server A is measured
    #[arg(long)]
    b: Option<Command>,

    /// Print one JSON object with the numbers of every round
    #[arg(long)]
    json: bool,
}

impl SideFlags {
    pub(crate) fn servers(&self) -> impl Iterator<Item = &Command> {
        std::iter::once(&self.a).chain(&self.b)
    }

    /// Returns an empty comparison of these servers.
    pub(crate) fn comparison(&self) -> Comparison {
        let names = self.servers().map(Command::program_name);
        Comparison::new(names.collect(), self.servers().map(Command::to_string).collect())
    }

    /// Prints the results, even if partial, and returns the reason why the comparison failed.
    pub(crate) fn print(&self, (comparison, problem): (Comparison, Option<String>)) -> Option<String> {
        report::print(&if self.json { comparison.json() } else { comparison.text() });
        problem
    }

    /// Returns the indexes of the sides in the order in which a round measures them.
    pub(crate) fn order(&self, round: u32) -> Vec<usize> {
        let mut order: Vec<_> = (0..self.servers().count()).collect();
        // Alternating the order cancels out any advantage of running first.
        if !round.is_multiple_of(2) {
            order.reverse();
        }
        order
    }
}
