//! A bundle's `prometheus.yml`. It is written once; later, only a change of the members updates its
//! targets.

use std::path::Path;

use super::files::{self, PendingFiles};
use super::host::Host;
use super::lines::quote_yaml;
use crate::failure::Failure;
use crate::output::warn;

pub fn prepare(
    out: &Path,
    hosts: &[Host],
    has_same_members: bool,
    pending: &mut PendingFiles,
) -> Result<(), Failure> {
    let path = out.join("prometheus.yml");
    let targets: Vec<String> = hosts.iter().map(|host| host.metrics_address(&host.address)).collect();
    let Some(text) = files::read(&path)? else {
        pending.add(path, &include_str!("prometheus.yml").replace("[TARGETS]", &list(&targets)));
        return Ok(());
    };

    let updated = if has_same_members {
        targets.iter().all(|target| text.contains(target)).then_some(text)
    } else {
        replace_targets(&text, &targets)
    };

    if let Some(updated) = updated {
        return pending.edit(path, &updated);
    }
    warn(&format!(
        "the targets in {} were edited; make sure that they match {}",
        path.display(),
        list(&targets)
    ));
    Ok(())
}

fn list(targets: &[String]) -> String {
    let quoted: Vec<String> = targets.iter().map(|target| quote_yaml(target)).collect();
    format!("[{}]", quoted.join(", "))
}

/// Returns `None` unless the cluster's targets are evidently one list on one line.
fn replace_targets(text: &str, targets: &[String]) -> Option<String> {
    let mut lines: Vec<&str> = text.lines().collect();
    let mut is_in_job = false;
    let mut candidates = Vec::new();
    for (position, line) in lines.iter().enumerate() {
        let setting = line.trim_start_matches([' ', '-']);
        if setting.starts_with("job_name:") || line.starts_with(char::is_alphabetic) {
            is_in_job = setting.contains("tenure");
        } else if is_in_job && setting.starts_with("targets:") {
            candidates.push(position);
        }
    }

    let [position] = candidates[..] else { return None };
    let (key, rest) = lines[position].split_once('[')?;
    let (items, comment) = rest.split_at(rest.find(" #").unwrap_or(rest.len()));
    items.trim_end().strip_suffix(']')?;

    let line = format!("{key}{}{comment}", list(targets));
    lines[position] = &line;
    Some(lines.join("\n") + "\n")
}
