//! Flags of the commands that compare two servers: the servers, and the output format.

use clap::Args;

use crate::command::Template;
use crate::comparison::{Comparison, Format};

#[derive(Args)]
pub(crate) struct SideFlags {
    /// Command line of server A, the baseline
    #[arg(long)]
    a: Template,

    /// Command line of server B; if omitted, only server A is measured
    #[arg(long)]
    b: Option<Template>,

    /// Name of server A in the results [default: the name of its executable]
    #[arg(long)]
    name_a: Option<String>,

    /// Name of server B in the results [default: the name of its executable]
    #[arg(long)]
    name_b: Option<String>,
}

impl SideFlags {
    pub(crate) fn templates(&self) -> impl Iterator<Item = &Template> {
        std::iter::once(&self.a).chain(&self.b)
    }

    /// Returns an empty comparison of these servers.
    pub(crate) fn comparison(&self) -> Comparison {
        let sides = self.templates().zip([&self.name_a, &self.name_b]);
        let names = sides.map(|(template, name)| name.clone().unwrap_or_else(|| template.program_name()));
        Comparison::new(names.collect(), self.templates().map(Template::to_string).collect())
    }

    /// Returns the indexes of the sides in the order in which a round measures them.
    pub(crate) fn order(&self, round: u32) -> Vec<usize> {
        let mut order: Vec<_> = (0..self.templates().count()).collect();
        // Alternating the order cancels out any advantage of running first.
        if !round.is_multiple_of(2) {
            order.reverse();
        }
        order
    }
}

#[derive(Args)]
pub(crate) struct FormatFlags {
    /// Print a Markdown table
    #[arg(long, conflicts_with = "json")]
    markdown: bool,

    /// Print one JSON object with the numbers of every round
    #[arg(long)]
    json: bool,
}

impl FormatFlags {
    pub(crate) fn format(&self) -> Format {
        if self.json {
            Format::Json
        } else if self.markdown {
            Format::Markdown
        } else {
            Format::Text
        }
    }
}
