//! Finds the volumes of a container that the server does not use.

use std::path::{Path, PathBuf};

/// The image's own volume, which is mounted even if the user has not asked for it.
const IMAGE_VOLUME: &str = "/var/lib/tenure";

/// Mount points of container runtimes and of temporary files, and the image's place for backups.
const IGNORED: [&str; 7] = ["/proc", "/sys", "/dev", "/run", "/var/run", "/tmp", "/backups"];

/// Returns a warning for each writable directory in `mounts`, the text of `/proc/self/mounts`, that
/// contains neither `data_dir` nor a path in `values`.
pub(super) fn warnings(mounts: &str, data_dir: &Path, values: &[String]) -> Vec<String> {
    let volumes: Vec<PathBuf> = mounts.lines().filter_map(parse_volume).collect();
    let has_data = |volume: &Path| data_dir.starts_with(volume);

    // Take only words with a slash for paths. Others are more likely names than files.
    let words = values.iter().flat_map(|value| value.split([',', '='])).filter(|word| word.contains('/'));
    let paths: Vec<PathBuf> =
        words.filter_map(|word| std::path::absolute(word.trim_start_matches("unix://")).ok()).collect();

    let is_data_kept = volumes.iter().any(|volume| has_data(volume));
    let is_used = |volume: &Path| {
        has_data(volume)
            || volume.starts_with(data_dir)
            || paths.iter().any(|path| path.starts_with(volume))
            || (is_data_kept && volume == Path::new(IMAGE_VOLUME))
    };

    let unused = volumes.iter().filter(|volume| !is_used(volume));
    let advice = format!("to keep the data, mount a volume at {} or above it", data_dir.display());
    unused.map(|path| format!("the volume at {} is not used; {advice}", path.display())).collect()
}

fn parse_volume(line: &str) -> Option<PathBuf> {
    let [_source, path, _type, options, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
    let path = PathBuf::from(path.replace("\\040", " "));

    let is_ignored = path == Path::new("/") || IGNORED.iter().any(|ignored| path.starts_with(ignored));
    (options.starts_with("rw") && !is_ignored && path.is_dir()).then_some(path)
}
